"""The debug recipe of each family of torchtitan 0.4 or 0.5 trains as its stock run."""

from dataclasses import replace
from importlib.util import find_spec
from pkgutil import iter_modules

import pytest

if not (find_spec("torchtitan") and find_spec("torchtitan.training_engine")):
    pytest.skip("it runs in .ci/titan 0.5", allow_module_level=True)

from benchmarks.training.titan_families import RECIPES, Distance, compare

# isort: split
from torchtitan.components.data.collators import TextCollator
from torchtitan.models.common.aux_loss import AuxLoss

pytestmark = [pytest.mark.slow, pytest.mark.titan("0.4", "0.5")]
# Kimi K3.1 has an auxiliary loss, and its images have no labels.
NEEDS_ONE_REPLICA = {"kimi_k2_7": "QK-clip", "kimi_k3_1": "labels for each routed token"}


def test_every_family_has_a_recipe():
    families = {one.name for one in iter_modules(find_spec("torchtitan.models").submodule_search_locations)}
    assert {family for family, *_ in RECIPES.values()} == families - {"base", "common"}


@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.parametrize("name", RECIPES)
def test_a_debug_recipe_trains_as_its_stock_run(name, replicas, tmp_path):
    found = compare(name, replicas, tmp_path)
    if replicas > 1 and name in NEEDS_ONE_REPLICA:
        assert NEEDS_ONE_REPLICA[name] in found and "use one replica" in found
        return
    balances_alone = replicas > 1 and name in ("gpt_oss", "qwen3_moe", "flash_next")
    rounding = 2**-8 if name == "muse_spark" else 1e-3  # only that family computes in bfloat16
    assert isinstance(found, Distance) and max(found) < (1e-2 if balances_alone else rounding), found
    assert ("batch of each replica" in (tmp_path / "ours/output").read_text()) == balances_alone


@pytest.mark.titan("0.5")
def test_a_table_that_is_sharded_outside_fsdp_is_refused(tmp_path):
    assert "one data-parallel rank" in compare("flash_next", 1, tmp_path, ranks=2)


@pytest.mark.parametrize("replicas", [1, 2])
def test_an_auxiliary_loss_beside_masked_labels_has_its_stock_weight_or_is_refused(
    replicas, tmp_path, monkeypatch
):
    collate, build = TextCollator.__call__, AuxLoss.__init__

    def masked(self, rows):
        microbatch = collate(self, rows)
        microbatch.labels[: int(microbatch.input.sum()) % 30] = -100
        return replace(microbatch, loss_token_counts=(microbatch.labels != -100).sum())

    monkeypatch.setattr(TextCollator, "__call__", masked)
    monkeypatch.setattr(AuxLoss, "__init__", lambda self, config: build(self, replace(config, coeff=10.0)))
    found = compare("deepseek_v3", replicas, tmp_path, accumulation=2)
    if replicas > 1:
        assert "labels for each routed token" in found and "use one replica" in found
    else:
        assert isinstance(found, Distance) and max(found) < 1e-3, found
