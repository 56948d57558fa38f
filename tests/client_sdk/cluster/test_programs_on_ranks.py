"""Every ordinary program has the clipped sum of one process, in every layout that DP-SGD supports."""

import pytest
from cluster_launching import launch
from cluster_program_cases import ALL, compare_all
from foedus.client_sdk.config.cluster import ParallelLayout

pytestmark = [pytest.mark.parity, pytest.mark.slow]

LAYOUTS = {"dp": ParallelLayout(dp=2), "shard": ParallelLayout(dp=2, shard=True), "tp": ParallelLayout(tp=2)}
WITHOUT_LAYERS_TO_DIVIDE = {"monai-unet", "next-event"}
PER_LAUNCH = 3  # programs, which share the ranks' start-up and one time limit


@pytest.mark.parametrize("first", range(0, len(ALL), PER_LAUNCH))
def test_ranks_accept_the_programs_and_match_one_process(first):
    results, _ = launch(compare_all, 2, list(ALL)[first : first + PER_LAUNCH], LAYOUTS)
    for (name, layout), result in results.items():
        if layout == "tp" and name in WITHOUT_LAYERS_TO_DIVIDE:
            assert "has no nn.Linear" in str(result), str(results)
        else:
            assert result == pytest.approx(0, abs=1e-4), str(results)
