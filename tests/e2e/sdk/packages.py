"""Builds both packages into archives, and installs them from there into clean directories.

Nothing is downloaded: tools and dependencies are those that run.sh has installed in their pinned versions.
"""

import importlib.metadata
import os
import shutil
import sys
import sysconfig
import venv
from pathlib import Path

from packaging.requirements import Requirement

from harness import ROOT

SOURCES = ROOT / "src/sdk"
ADAPTERS = Path(__file__).parent / "adapters"
BUILD_TIMEOUT_SECONDS = 280
PIP = [sys.executable, "-m", "pip", "--disable-pip-version-check", "--no-cache-dir"]


def create_venv(directory):
    """Creates a virtual environment without any packages, and returns its site-packages directory."""
    venv.create(directory, symlinks=True)
    return Path(sysconfig.get_path("purelib", "venv", {"base": directory}))


def link_package(site_packages, requirement):
    """Makes a Python package and its dependencies available in `site_packages`."""
    dependency = importlib.metadata.distribution(requirement.name)
    assert dependency.version in requirement.specifier, f"tests/e2e/requirements.txt does not satisfy {requirement}"
    for name in {file.parts[0] for file in dependency.files} - {os.pardir, "__pycache__"}:
        if not (site_packages / name).exists():
            (site_packages / name).symlink_to(dependency.locate_file(name))
    _link_dependencies(site_packages, dependency)


def _link_dependencies(site_packages, distribution, extra=""):
    for requirement in map(Requirement, distribution.requires or []):
        if not requirement.marker or requirement.marker.evaluate({"extra": extra}):
            link_package(site_packages, requirement)


class Packages:
    """Copies of the sources in `python` and `typescript`, and the archives built from them."""

    def __init__(self, sandbox, node_modules, sources=SOURCES):
        self.sandbox, self.node_modules = sandbox, node_modules
        self.python, self.typescript = sandbox.directory / "sdk/python", sandbox.directory / "sdk/typescript"
        ignored = shutil.ignore_patterns("node_modules", "dist", "*.tgz", "__pycache__", ".*_cache", ".venv")
        shutil.copytree(sources, sandbox.directory / "sdk", ignore=ignored)
        (self.typescript / "node_modules").symlink_to(node_modules)
        self.run("wheel", [*PIP, "wheel", "--no-index", "--no-deps", "--no-build-isolation", "."], self.python)
        self.run("npm-pack", ["npm", "pack"], self.typescript)
        [self.wheel], [self.tarball] = self.python.glob("*.whl"), self.typescript.glob("*.tgz")

    def run(self, name, command, cwd):
        __tracebackhide__ = True
        env = {
            "npm_config_offline": "true",
            "npm_config_update_notifier": "false",
            "npm_config_cache": str(self.sandbox.directory / "npm-cache"),
        }
        return self.sandbox.check(name, command, BUILD_TIMEOUT_SECONDS, env=env, cwd=cwd)


class Installation:
    """A directory with a virtual environment and an npm project, which hold only the packages and their dependencies."""

    def __init__(self, packages, name, opentelemetry=False):
        self.directory = packages.sandbox.directory / name
        self.python, self.node = self.directory / "venv/bin/python", shutil.which("node")
        shutil.copytree(ADAPTERS, self.directory)

        self.site_packages = create_venv(self.directory / "venv")
        packages.run(
            "pip-install",
            [*PIP, "--python", self.python, "install", "--no-index", "--no-deps", packages.wheel],
            self.directory,
        )
        [installed] = importlib.metadata.distributions(path=[str(self.site_packages)])
        _link_dependencies(self.site_packages, installed, "opentelemetry" if opentelemetry else "")
        if opentelemetry:
            self.link(Requirement("opentelemetry-sdk"))

        (self.directory / "package.json").write_text('{"private": true, "type": "module"}')
        packages.run("npm-install", ["npm", "install", "--no-audit", "--no-fund", packages.tarball], self.directory)
        for scope in ["@types", "@opentelemetry"] if opentelemetry else ["@types"]:
            (self.directory / "node_modules" / scope).symlink_to(packages.node_modules / scope)

    def link(self, requirement):
        link_package(self.site_packages, requirement)

    def adapter(self, language, name="adapter"):
        """Returns the command that starts a program in adapters/ for `sync`, `asyncio` or `typescript`."""
        if language == "typescript":
            return self.command(self.directory / f"{name}.mjs")
        return [*self.command(self.directory / f"{name}.py"), language]

    def command(self, program):
        """Returns the command that runs a program in this directory."""
        return [self.python, "-u", program] if program.suffix == ".py" else [self.node, program]
