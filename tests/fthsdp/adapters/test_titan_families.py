"""The debug recipe of each family of torchtitan 0.4 trains as its stock run. ``.ci/titan`` runs this."""

from dataclasses import replace
from importlib.util import find_spec
from pkgutil import iter_modules

import pytest

if not all(map(find_spec, ["torchtitan", "grain", "attn_gym"])):
    pytest.skip("needs the libraries of .ci/titan", allow_module_level=True)

from benchmarks.training.titan_families import RECIPES, Distance, compare

# isort: split
from torchtitan.components.data.collators import TextCollator
from torchtitan.models.common.aux_loss import AuxLoss

pytestmark = pytest.mark.slow


def test_every_family_has_a_recipe():
    families = {one.name for one in iter_modules(find_spec("torchtitan.models").submodule_search_locations)}
    assert {family for family, *_ in RECIPES.values()} == families - {"base", "common"}


@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.parametrize("name", RECIPES)
def test_a_debug_recipe_trains_as_its_stock_run(name, replicas, tmp_path):
    found = compare(name, replicas, tmp_path)
    if (name, replicas) == ("kimi_k2_7", 2):
        assert "QK-clip" in found and "use one replica" in found
        return
    balances_alone = replicas > 1 and name in ("gpt_oss", "qwen3_moe")
    rounding = 2**-8 if name == "muse_spark" else 1e-3  # only that family computes in bfloat16
    assert isinstance(found, Distance) and max(found) < (1e-2 if balances_alone else rounding), found
    assert ("batch of each replica" in (tmp_path / "ours/output").read_text()) == balances_alone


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
