#!/usr/bin/env python3
"""Checks grapevine.h against the Rust code.

Translates the functions, structures and constants of `src` into C, and appends them to the header.
The compiler then rejects any declaration that differs.
"""
import pathlib
import re
import subprocess
import sys

FOLDER = pathlib.Path(__file__).parents[1]
RUST = "".join(file.read_text() for file in sorted(FOLDER.glob("src/*.rs")))
HEADER = re.sub(r"/\*.*?\*/", "", (FOLDER / "grapevine.h").read_text(), flags=re.S)
TYPES = {
    "c_int": "int",
    "c_char": "char",
    "c_void": "void",
    "u64": "uint64_t",
    "i64": "int64_t",
    "f64": "double",
}


def c_type(rust):
    if array := re.fullmatch(r"\[(.*); (\d+)\]", rust):
        return f"__typeof__({c_type(array[1])}[{array[2]}])"
    pointer = re.fullmatch(r"\*(const|mut) (.*)", rust)
    if pointer:
        return c_type(pointer[2]) + (" const *" if pointer[1] == "const" else " *")
    return TYPES.get(rust, rust)


def fields(text):
    return [(name, c_type(rust.strip())) for name, rust in re.findall(r"(\w+): ([^,]+)", text)]


def must(condition):
    return f'_Static_assert({condition}, "{condition}");'


lines, names = ["#include <stddef.h>", '#include "grapevine.h"'], set()
for name, arguments, result in re.findall(r"fn (gv_\w+)\((.*?)\)(?: -> (.*?))? {", RUST, re.S):
    arguments = ", ".join(kind for _, kind in fields(arguments)) or "void"
    lines.append(f"{c_type(result or 'void')} {name}({arguments});")
    names.add(name)
for name, body in re.findall(r"pub struct (gv_\w+) {(.*?)}", RUST, re.S):
    lines.append(f"struct rust_{name} {{ {''.join(f'{kind} {it};' for it, kind in fields(body))} }};")
    lines.append(must(f"sizeof({name}) == sizeof(struct rust_{name})"))
    for field, kind in fields(body):
        lines.append(must(f"offsetof({name}, {field}) == offsetof(struct rust_{name}, {field})"))
        lines.append(must(f"_Generic(&(({name} *)0)->{field}, {kind} *: 1, default: 0)"))
for name, value in re.findall(r"(GV_\w+) = (-?\d+),", RUST):
    lines.append(must(f"{name} == {value}"))
    names.add(name)

declared = set(re.findall(r"gv_\w+(?=\()|GV_\w+", HEADER))
if declared != names:
    sys.exit(f"only in the header, or only in the code: {sorted(declared ^ names)}")
command = ["cc", "-std=c11", "-fsyntax-only", "-Werror", f"-I{FOLDER}", "-xc", "-"]
sys.exit(subprocess.run(command, input="\n".join(lines), text=True).returncode)
