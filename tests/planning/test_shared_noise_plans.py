"""Plans with ``privacy.noise = "shared"``."""

from foedus.plan import ExamplePrivacy


def test_a_plan_with_local_noise_serialises_as_in_earlier_releases():
    assert "noise" not in ExamplePrivacy(target_epsilon=8).model_dump()
    assert ExamplePrivacy(target_epsilon=8, noise="shared").model_dump()["noise"] == "shared"
