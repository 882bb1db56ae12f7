"""Reads and replaces every entry in which an optimizer can keep state. Such an entry is called a *cell*.

A cell is one item of an optimizer's ``state`` or of a parameter group, or one attribute. A group's numeric
hyperparameters are excluded, because schedules set them and ``State`` stores them by name.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, Final, NamedTuple

from torch import Tensor

from ftruntime.protocol.errors import ConfigError

from ._unread_moments import plain_entry
from .optimizers import Optimizers, is_torch_optimizer, options
from .outlines import NoOutline, Outline, Outliner

# Attributes that are covered otherwise, or that torch keeps for its hooks and warnings.
NOT_CELLS: Final = ("state", "param_groups", "_opt_called", "_warned_capturable_if_run_uncaptured")


class Cell(NamedTuple):
    """Identifies one entry (cell) of an optimizer's dicts, in the same way in every process.

    table:      the index of the dict that contains the cell
    parameter:  if the cell's key in that dict is a parameter, the number of that parameter; otherwise -1
    key:        the cell's key if it is not a parameter
    """

    table: int
    parameter: int
    key: Any = None


class Cells:
    """Converts the state entries of ``optimizers`` to serialisable descriptions and back (``outlines.py``).

    names:   the names of all parameters, including tensors outside the model
    frozen:  the parameters that are never updated, whose state is left alone
    """

    def __init__(
        self, optimizers: Optimizers, names: Mapping[Tensor, str], frozen: Collection[Tensor]
    ) -> None:
        self._optimizers = optimizers
        self.params = list(names)
        self._numbers = {id(param): -1 if param in frozen else at for at, param in enumerate(names)}
        self.outliner = Outliner()
        for param, name in names.items():
            self.outliner.add_parameter(param, name)
        holders = {id(one): one for one in (*optimizers.all, *optimizers.given)}.values()
        self.holders = [one for one in holders if not is_torch_optimizer(one)]
        self.state_tables = len(optimizers.states)

    def tables(self) -> list[dict[Any, Any]]:
        """Return the dicts in which the optimizers keep state: ``state``, attributes, then parameter
        groups."""
        groups = (group for one in self.holders if one in self._optimizers.all for group in one.param_groups)
        return [*self._optimizers.states, *map(vars, self.holders), *{id(g): g for g in groups}.values()]

    def items(self) -> Iterator[tuple[Cell, Any]]:
        """Yield each optimizer entry (cell) with its value, skipping parameters whose state is empty."""
        for number, table in enumerate(self.tables()):
            skipped = self._skipped(number, table)
            for key, value in table.items():
                if isinstance(key, Tensor):
                    if (at := self._numbers.get(id(key), -1)) >= 0 and not (
                        type(value) is dict and not value
                    ):
                        yield Cell(number, at), plain_entry(value)
                elif key not in skipped and not str(key).startswith("_optimizer_"):
                    at = self._numbers.get(key, -1)
                    yield Cell(number, -1, key) if at < 0 else Cell(number, at, "id"), value

    def _skipped(self, number: int, table: dict[Any, Any]) -> Collection[str]:
        if number < self.state_tables:
            return ()
        if number < self.state_tables + len(self.holders):
            return NOT_CELLS
        return ["params", *(options(table) if "lr" in table else ())]

    def key(self, cell: Cell) -> Any:
        if cell.parameter < 0:
            return cell.key
        return self.params[cell.parameter] if cell.key is None else id(self.params[cell.parameter])

    def is_state(self, cell: Cell) -> bool:
        return cell.table < self.state_tables

    def label(self, cell: Cell) -> str:
        """Return a readable name for the optimizer entry ``cell``: its parameter's name, or else its key."""
        name = self.outliner.label(self.key(cell))
        return name if cell.parameter >= 0 else f"the optimizer's {name} ({cell.table})"

    def read(self, number_of: Callable[[Cell, str, Tensor], int]) -> dict[Cell, Outline]:
        """Return a serialisable description of each optimizer entry, with tensors replaced by their indices
        from ``number_of``. Raises ConfigError if the optimizer's state holds an unsupported type.

        An attribute that holds an object created after setup, such as a compiled function, is left out.
        """
        found = {}
        for cell, value in self.items():
            try:
                found[cell] = self.outliner.outline(value, "", _of_cell(number_of, cell))
            except NoOutline as error:
                if self.is_state(cell):
                    path, inner = error.args
                    raise ConfigError(
                        f"the optimizer keeps a {type(inner).__name__} in {path[1:] or 'the state'} of "
                        f"{self.label(cell)}, which a returning replica cannot get: keep only tensors, "
                        "numbers, and lists or dicts of them"
                    ) from None
        return found

    def write(
        self,
        wanted: Mapping[Cell, Outline],
        present: Mapping[Cell, Outline],
        tensor_of: Callable[[int], Tensor],
    ) -> None:
        """Set the optimizers' entries to the values that ``wanted`` describes.

        ``present`` describes their current values. An entry that is equal in both is not touched, and an
        entry that is only in ``present`` is removed.
        """
        tables = self.tables()
        for cell in present.keys() - wanted.keys():
            tables[cell.table].pop(self.key(cell), None)
        for cell, outline in wanted.items():
            if cell not in present or present[cell] != outline:
                tables[cell.table][self.key(cell)] = self.outliner.value(outline, tensor_of)


def _of_cell(number_of: Callable[[Cell, str, Tensor], int], cell: Cell) -> Callable[[str, Tensor], int]:
    return lambda path, tensor: number_of(cell, path[1:], tensor)
