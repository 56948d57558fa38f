"""Find statistics of a site's records that reach a task's examples, model or loss. See docs/design/dp-sgd.md.

With such a statistic, one record changes the gradients of all others. The result depends only on the source, so the
server learns nothing about the records from a refusal.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import cache, cached_property
from typing import Literal

from .callers import CallSite, list_call_sites
from .dataflow import Comprehension, Function, Program, find_reachable, get_name

Kind = Literal["weights", "scaler", "vocabulary"]

_SCALERS = (
    r"\w*(Scaler|Imputer)|(Quantile|Power)Transformer|\w*PCA|TruncatedSVD|SelectKBest|KBinsDiscretizer|Standardize"
)
_ENCODERS = r"(Label|OneHot|Ordinal|Target)Encoder|\w*LabelBinarizer|(Count|Dict|Tfidf)Vectorizer|TfidfTransformer"
_MOMENTS = r"(nan)?(mean|std|var|median|quantile|percentile)|average|stdev|std_mean|var_mean|mode|zscore|qcut"
_COUNTS = r"bincount|value_counts|compute_(class|sample)_weight|Counter"
_VOCABULARIES = r"get_dummies|factorize|build_vocab_from_iterator|train_(new_)?from_iterator"
_TOTALS = r"(nan)?sum|count|count_nonzero|unique"  # these and the extremes count only in a quotient
_EXTREMES = r"(nan|a)?(min|max)|ptp"
_READERS = r"read_\w+|(np|gen)?fromtxt|load(txt|_dataset|_from_disk)?|open|rand\w*|normal|uniform|integers"
_NO_SOURCES = (
    r"device|Path|Generator|manual_seed|default_rng|current_parameters|parse_args|(as_)?tensor|(as)?array|list"
)
_WEIGHTED_LOSSES = r"(CrossEntropy|NLL|BCEWithLogits|Classification|TokenClassification|Binary)Loss"
_UNUSED_KEYWORDS = r"\w*metrics|labels|num_labels|id2label|label2id|person|key|stratify|pos_weight"
_DATA_KEYWORDS = r"(\w+_)?data(set|module|loaders?)?"
# foedus compares class names with the run's, and a person's number does not reach the model.
_NOT_FEATURES = r"(?i)label|class|target|\by(\b|_)|patient|person|subject"
_REFUSALS = {
    "weights": ("class weights or counts", "use constants, as in torch.tensor([1.0, 19.0])", "public_class_weights"),
    "scaler": (
        "a scaler or another statistic",
        "return the raw columns, and put foedus.Standardize first in the model",
        "public_preprocessing",
    ),
    "vocabulary": ("a vocabulary", "use a fixed list of the values, or a pretrained tokenizer", "public_preprocessing"),
}


@dataclass(frozen=True, slots=True, order=True)
class Statistic:
    """A value that the source computes from several of the site's records."""

    file: str
    line: int
    kind: Kind

    def describe(self) -> tuple[str, str]:
        """Return the cause of a refusal and its fix. The server sees both, so they quote no source."""
        what, fix, flag = _REFUSALS[self.kind]
        cause = f"{self.file}, line {self.line}, computes {what} from the site's records, so ε would not hold"
        return cause, f"{fix}; or, if that line reads only public data, give the task {flag}=True"


@dataclass(frozen=True)
class CallStack:
    """The calls that create a task, innermost first."""

    sites: tuple[CallSite, ...] = field(default_factory=list_call_sites)

    @cached_property
    def statistics(self) -> list[Statistic]:
        """The statistics on which the task's arguments depend."""
        program = Program(self.sites)
        root = next((call for call in program.stack if get_name(call) != "__post_init__"), None)
        return [] if root is None else _Search(program, root).run()


def _is_call(node: ast.AST, pattern: str) -> bool:
    return isinstance(node, ast.Call) and bool(re.fullmatch(pattern, get_name(node)))


def _has_keyword(nodes: Iterable[ast.AST], *names: str) -> bool:
    return any(isinstance(one, ast.keyword) and one.arg in names for one in nodes)


class _Search:
    def __init__(self, program: Program, root: ast.AST) -> None:
        self._program = program
        find_reachable([root], self._list_inputs)  # loads the imported modules, which may add callers and attributes
        self._follow = cache(self._list_inputs)
        self._used = find_reachable([root], self._follow)
        # The task that ``replace`` copies has its own call stack, and only supplies the records.
        self._new = find_reachable(vars(root)["keywords"], self._follow) if _is_call(root, "replace") else self._used
        self._in_quotients = self._list_values(
            one
            for one in self._used
            if isinstance(getattr(one, "op", None), ast.Div | ast.Pow) or _is_call(one, "reciprocal")
        )
        self._numbered = self._list_values(one for node in self._used for one in self._list_numbered(node))

    def run(self) -> list[Statistic]:
        candidates = {node: found for node in self._used if (found := self._classify(node))}

        def follow_records(node: ast.AST) -> Iterable[ast.AST]:
            passes_records = (
                _is_call(node, "fit_transform|get_dummies|factorize|zscore|qcut") or get_name(node) == "codes"
            )
            return self._follow_values(node) if passes_records or node not in candidates else ()

        data = [
            one
            for one in self._used
            if _is_call(one, r"\w*Dataset|DataLoader")
            or (isinstance(one, ast.keyword) and re.fullmatch(_DATA_KEYWORDS, one.arg or ""))
        ]
        records, in_data = _list_sources(find_reachable(data, follow_records)), set(find_reachable(data, self._follow))
        statistics = set()
        for node, (kind, operands) in candidates.items():
            reads_records = node in self._new and records & _list_sources(self._list_values(operands))
            if reads_records and not self._is_per_example(operands):
                is_prevalence = _is_call(node, "mean|average") and node not in in_data
                file, line = self._program.get_path(node).name, vars(node)["lineno"]
                statistics.add(Statistic(file, line, "weights" if is_prevalence else kind))
        return sorted(statistics)

    def _classify(self, node: ast.AST) -> tuple[Kind, list[ast.AST]] | None:
        """Return the kind of statistic that ``node`` may be, and the expressions that it summarises."""
        if operands := self._match_vocabulary(node):
            statement = next(one for one in self._program.list_ancestors(node) if isinstance(one, ast.stmt))
            names = " ".join(map(ast.unparse, [*getattr(statement, "targets", ()), *operands]))
            is_fixed = _has_keyword(find_reachable(operands, self._follow), "categories")
            is_fixed |= get_name(self._program.parents[node]) == "reindex"
            return None if is_fixed or re.search(_NOT_FEATURES, names) else ("vocabulary", operands)
        is_divided = node in self._in_quotients
        if isinstance(node, ast.AugAssign) and is_divided and isinstance(node.op, ast.Add):
            is_total = isinstance(node.value, ast.Constant) or any(_is_call(one, "sum|mean") for one in ast.walk(node))
            return ("weights", self._list_loops(node)) if is_total else None
        if not isinstance(node, ast.Call) or (
            isinstance(node.func, ast.Name) and self._program.find_functions(node.func)
        ):
            return None  # the user's own function is judged by its body
        if self._fits(node, _SCALERS):
            return "scaler", [*node.args[:1]]
        if _is_call(node, "len") and is_divided and any(map(_selects_class, self._list_aliases(node.args))):
            return "weights", [*node.args]
        if _is_call(node, _COUNTS) and node not in self._numbered:
            return "weights", self._list_operands(node)
        if (
            _is_call(node, _TOTALS)
            and is_divided
            and (get_name(node) != "unique" or _has_keyword(node.keywords, "return_counts"))
        ):
            return ("weights", self._list_operands(node)) if self._reduces_rows(node) else None
        if _is_call(node, _MOMENTS) or (_is_call(node, _EXTREMES) and is_divided):
            return ("scaler", self._list_operands(node)) if self._reduces_rows(node) else None
        return None

    def _match_vocabulary(self, node: ast.AST) -> list[ast.AST]:
        match node:
            case ast.Attribute(value=ast.Attribute(attr="cat", value=column), attr="codes"):
                return [column]
            case ast.Call(args=[first, *_]) if self._fits(node, _ENCODERS):
                return [first]
            case ast.Call() if _is_call(node, _VOCABULARIES):
                return self._list_operands(node)
            case ast.Call() if _is_call(node, "set|unique|Counter") and node in self._numbered:
                return self._list_operands(node)
            case ast.Call() if _is_call(node, "unique") and _has_keyword(node.keywords, "return_inverse"):
                return self._list_operands(node)
            case ast.SetComp() if node in self._numbered:
                return [node]
            case ast.Call(func=ast.Name(id="len"), args=[table]):  # vocabulary[word] = len(vocabulary)
                parent, text = self._program.parents[node], ast.unparse(table)
                if ast.unparse(parent).startswith((f"{text}[", f"{text}.setdefault(")):
                    return self._list_loops(node)
        return []

    def _list_numbered(self, node: ast.AST) -> list[ast.AST]:
        """Return the collection whose items ``node`` maps to their positions, if any."""
        match node:
            case ast.DictComp(generators=[ast.comprehension(iter=items)]) if _is_call(items, "enumerate"):
                return [items]
            case ast.Call(func=ast.Name(id="zip"), args=[items, numbers]) if _is_call(numbers, "a?range|count"):
                return [items]
            case ast.Call(func=ast.Attribute(value=items, attr="index" | "most_common"), args=[_]):
                return [items]
        return []

    def _fits(self, call: ast.AST, estimators: str) -> bool:
        if not isinstance(call, ast.Call) or not _is_call(call, "(partial_)?fit|fit_transform"):
            return False
        receivers = [call.func.value] if isinstance(call.func, ast.Attribute) else []

        def follow(node: ast.AST) -> Iterable[ast.AST]:  # not to the data of earlier calls
            return [vars(node)["func"]] if _is_call(node, r"\w*(fit|transform)") else self._follow(node)

        made = [one for one in find_reachable(receivers, follow) if _is_call(one, estimators)]
        return any(not _has_keyword(ast.walk(one), "categories", "vocabulary", "classes") for one in made)

    def _list_operands(self, call: ast.Call) -> list[ast.AST]:
        receivers = [call.func.value] if isinstance(call.func, ast.Attribute) else []
        operands: list[ast.AST] = [
            *receivers,
            *call.args,
            *(one.value for one in call.keywords if one.arg in ("y", "data")),
        ]
        parent = self._program.parents[call]
        if not operands and isinstance(parent, ast.Assign):  # an empty collection, which is filled later
            changes = self._program.resolve(parent.targets[0], later=True)
            return [items for change in changes for items in self._list_loops(change)]
        return operands

    def _list_loops(self, node: ast.AST) -> list[ast.AST]:
        loops = [one for one in self._program.list_ancestors(node) if one not in self._program.running]
        iterables: list[ast.AST] = [one.iter for one in loops if isinstance(one, ast.For)]
        return iterables[-1:]

    def _reduces_rows(self, call: ast.Call) -> bool:
        """Return whether a reduction is over the first dimension, and not within groups such as patients."""
        receiver = call.func.value if isinstance(call.func, ast.Attribute) else None
        if receiver and any(_is_call(one, "groupby|rolling|resample") for one in ast.walk(receiver)):
            return False
        is_function = receiver is None or any(isinstance(one, ast.alias) for one in self._list_aliases([receiver])[:2])
        rest = call.args[is_function + _is_call(call, r"\w*(quantile|percentile)|count|qcut") :]
        axis = next((one.value for one in call.keywords if one.arg in ("axis", "dim")), rest[0] if rest else None)
        return axis is None or bool(re.match(r"[(\[]?(0|None|'index')", ast.unparse(axis)))

    def _is_per_example(self, operands: list[ast.AST]) -> bool:
        """Return whether the operands depend on a batch, or on the variable of a loop over examples."""
        program = self._program

        def follow(node: ast.AST) -> Iterable[ast.AST]:
            match node:
                case ast.Name(ctx=ast.Load()):
                    around = {*program.list_ancestors(node)}
                    return [  # not to what a finished loop has collected
                        one
                        for one in program.resolve(node)
                        if isinstance(one, ast.Name | ast.arg)
                        and all(loop in around for loop in program.list_ancestors(one) if isinstance(loop, ast.For))
                    ]
                case ast.Attribute(value=value) | ast.Subscript(value=value, slice=ast.Tuple(elts=[ast.Slice(), *_])):
                    return [value]
                case ast.Call():
                    return ast.iter_child_nodes(node)
            if isinstance(node, Comprehension):
                return [node.generators[0].iter]
            return () if isinstance(node, Function) else program.list_inputs(node)

        return any(
            None in program.list_arguments(one) if isinstance(one, ast.arg) else self._loops_over_examples(one)
            for one in find_reachable(operands, follow)
        )

    def _loops_over_examples(self, target: ast.AST) -> bool:
        if not isinstance(getattr(target, "ctx", None), ast.Store):
            return False
        loop = next(one for one in self._program.list_ancestors(target) if not isinstance(one, ast.Tuple))
        if not isinstance(loop, ast.For | ast.comprehension):
            return False
        if (loop if isinstance(loop, ast.For) else self._program.parents[loop]) in self._program.running:
            return False
        is_listed = any(getattr(one, "elts", None) for one in self._list_aliases([loop.iter]))
        names = f"{ast.unparse(loop.target)} {ast.unparse(loop.iter)}"
        return not is_listed and not re.search(r"(?i)col(s?\b|umn)|dtypes|class|chunk|batch|loader", names)

    def _list_inputs(self, node: ast.AST) -> Iterable[ast.AST]:
        """Return the inputs of ``node``, except sizes, and class weights that the plan replaces."""
        match node:
            case ast.Slice() | ast.JoinedStr() | ast.Attribute(attr="shape"):
                return ()
            case ast.keyword(arg=str(name)) if re.fullmatch(_UNUSED_KEYWORDS, name):
                return ()
            case ast.Call() if _is_call(node, f"len|range|size|zeros|empty|ones|{_WEIGHTED_LOSSES}"):
                return ()
            case ast.Call(args=arguments) if _is_call(node, "cross_entropy|nll_loss"):
                return arguments[:2]
        return self._program.list_inputs(node)

    def _follow_values(self, node: ast.AST) -> Iterable[ast.AST]:
        """Like ``_list_inputs``, but not to indices, options and the paths of files."""
        match node:
            case ast.Subscript(value=value, ctx=ast.Load()) | ast.Call(func=ast.Attribute(value=value, attr="to")):
                return [value]
            case ast.keyword(arg=str(name)) if re.search("size|seed|state|generator|device|dtype|workers", name):
                return ()
            case ast.Call(func=callee) if _is_call(node, _READERS) and not self._program.find_functions(callee):
                return ()
        return self._follow(node)

    def _list_values(self, roots: Iterable[ast.AST]) -> set[ast.AST]:
        return set(find_reachable(roots, self._follow_values))

    def _list_aliases(self, roots: Iterable[ast.AST]) -> list[ast.AST]:
        """Return the expressions, and what is assigned to those that are names."""
        return find_reachable(roots, lambda one: self._follow(one) if isinstance(one, ast.Name | ast.arg) else ())


def _list_sources(nodes: Iterable[ast.AST]) -> set[object]:
    """Return the calls that may produce records. Two calls that read the same file are equal."""
    calls = (one for one in nodes if isinstance(one, ast.Call) and not _is_call(one, _NO_SOURCES))
    return {ast.dump(one.args[0]) if one.args and _is_call(one, r"read_\w+|load\w*|open") else one for one in calls}


def _selects_class(node: ast.AST) -> bool:
    """Return whether ``node`` keeps the rows that equal a number, as in ``table[table.died == 1]``."""
    return isinstance(node, ast.Subscript | Comprehension) and bool(
        re.search(r" == (\d|True|False)", ast.unparse(node))
    )
