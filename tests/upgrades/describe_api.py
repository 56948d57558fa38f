"""Print each name, member and field that the Python reference shows, with the parameters of those that are called.

Usage: ``python describe_api.py``. Parameters are written as in a signature, such as ``task, plan=, *, sites=, **``.
"""

import ast
import json
import re
from pathlib import Path

import foedus

ENTRY = re.compile(r"^(#{2,4}) `([\w.]+)`\n(?:\n```python\n(.*?)\n```)?", re.DOTALL | re.MULTILINE)


def parse(code):
    """Parse a signature of the reference, which has no bodies."""
    code = re.sub(r"(?m)^class .*", r"\g<0>:\n    pass", code)
    return ast.parse(re.sub(r"(?m)\) -> .*", "): ...", code)).body[0]


def describe_function(node):
    for argument in ast.walk(node.args):
        if isinstance(argument, ast.arg):
            argument.annotation = None
    node.args.defaults = [ast.Name("") for _ in node.args.defaults]
    node.args.kw_defaults = [default and ast.Name("") for default in node.args.kw_defaults]
    text = re.sub(r"\*\w+", "*args", re.sub(r"\*\*\w+", "**", ast.unparse(node.args)))
    return ", ".join(word for word in text.split(", ") if word not in ("self", "cls"))


def describe_dataclass(node):
    # The position of a subclass's field depends on its bases, so only its name is recorded.
    by_keyword = node.bases or "kw_only=True" in ast.unparse(node.decorator_list[0])
    positional, keywords = [], []
    for field in (one for one in node.body if isinstance(one, ast.AnnAssign)):
        line = ast.unparse(field)
        if "ClassVar" not in line and "init=False" not in line:
            is_optional = field.value and (" = field(" not in line or "default" in line)
            word = field.target.id + ("=" if is_optional else "")
            (keywords if by_keyword or "kw_only=True" in line else positional).append(word)
    return ", ".join([*positional, *(["*"] if keywords else []), *keywords])


def describe_class(name, node):
    found = {name: f"({describe_dataclass(node)})" if "@dataclass" in ast.unparse(node) else ""}
    for member in node.body:
        if isinstance(member, ast.FunctionDef):
            found[name] = f"({describe_function(member)})"
        elif not isinstance(member, ast.Pass):
            found[f"{name}.{re.match(r'[^ :]+', ast.unparse(member))[0]}"] = ""
    return found


def describe_api(page):
    found = {f"{module}:{name}": "" for module, name in re.findall(r"`(foedus(?:\.\w+)*)\.(\w+)\(", page)}
    for level, name, code in ENTRY.findall(page):
        if level == "##":
            module = name
        elif isinstance(node := parse(code), ast.ClassDef):
            found |= describe_class(f"{module}:{name}", node)
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and not re.match(r"@\w*property", code):
            found[f"{module}:{name}"] = f"({describe_function(node)})"
        else:
            found[f"{module}:{name}"] = ""
    return found


if __name__ == "__main__":
    path = Path(foedus.__file__).with_name("docs") / "reference" / "python-api.md"
    print(json.dumps(describe_api(path.read_text(encoding="utf-8"))))
