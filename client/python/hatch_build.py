"""Generates `cairn_client._proto` from the API's proto files when the package is built."""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PACKAGE = "cairn_client/_proto"
FILES = ["cluster", "common", "consumers", "journal", "snapshot", "streams"]


def relocated(proto: str) -> str:
    """Protobuf has one registry per process, where the original names would clash with an application's own stubs."""
    return proto.replace("package cairn.v1;", "package cairn_client._proto;").replace('import "cairn/v1/', f'import "{PACKAGE}/')


class GenerateMessages(BuildHookInterface):  # type: ignore[type-arg]
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        root = Path(self.root)
        api = next((path for path in (root / "proto", root.parent / "api/proto") if path.is_dir()), None)
        if api is None:
            raise FileNotFoundError("client/api/proto is missing: install the package from a complete checkout of Cairn")
        output = root / "src"
        shutil.rmtree(output / PACKAGE, ignore_errors=True)
        with tempfile.TemporaryDirectory() as staging:
            sources = Path(staging, PACKAGE)
            sources.mkdir(parents=True)
            (root / "status.proto").copy_into(sources)
            for name in FILES:
                (sources / f"{name}.proto").write_text(relocated((api / f"cairn/v1/{name}.proto").read_text()))
            options = ["--fatal_warnings", f"-I{staging}", f"--python_out={output}", f"--pyi_out={output}"]
            subprocess.run([sys.executable, "-m", "grpc_tools.protoc", *options, *sources.iterdir()], check=True)
        (output / PACKAGE / "__init__.py").touch()
