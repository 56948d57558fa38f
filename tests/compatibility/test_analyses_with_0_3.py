"""An analysis runs on sites of release 0.3.0 and current ones."""

import pytest
from foedus.errors import RoundFailed
from release import CURRENT, V0_3
from release_federation import Federation

pytestmark = pytest.mark.slow

MODEL = {"method": "linear", "outcome": "cost", "predictors": ["days"]}
QUERY = {"name": "costs", "purpose": "A test", "dictionary": {"days": {"type": "number"}}, "analyses": [MODEL] * 2}


def test_a_released_site_answers_without_the_flow(tmp_path):
    with Federation(tmp_path) as federation:
        federation.start_server()
        for index, version in enumerate([V0_3.export(), CURRENT, CURRENT]):
            federation.enrol(index, version)
            federation.add_table(index, version)
            version.python("-m", "foedus", "site", "data", "allow-exact", "--home", federation.home(index))
            federation.start(index, version)
        federation.json("roster", "sign", "--yes")
        client = federation.client
        results = client.analyse(QUERY)
        assert [result.num_records for result in results.results] == [1200, 1200]
        assert "no record flow" in results.warnings[0]
        assert client.show_query(client.queries()[-1]).results.purpose == "A test"
        with pytest.raises(RoundFailed, match=r"site-0 \(needs foedus 0\.4\.0"):
            client.analyse(QUERY | {"analyses": [MODEL | {"where": "days > 30"}]})
