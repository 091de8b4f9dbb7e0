"""Describes the source tree to versioningit, which makes the version of a build from that.

versioningit's own methods count commits since a tag. Shallow clones, clones without tags and their
archives cannot do that, but all know the time of their commit, so versions rise with that time.
"""

import subprocess
from collections.abc import Iterable
from datetime import UTC, datetime
from pathlib import Path

from versioningit import NotVCSError, VCSDescription

ARCHIVED = "$Format:%ct %H$"
"""`git archive` fills this in (see .gitattributes)."""
SOURCES = ("coeld", "models", "systemd", "pyproject.toml", "setup.py")


def describe(project_dir: str | Path, params: dict[str, str]) -> VCSDescription:
    root = Path(project_dir)
    if (root / "PKG-INFO").exists():
        raise NotVCSError("a source distribution has its version in PKG-INFO")
    unix_s, origin = _identify(root)
    fields = {"time": datetime.fromtimestamp(unix_s, UTC), "origin": origin}
    return VCSDescription(tag=params["base"], state="distance", branch=None, fields=fields)


def _identify(root: Path) -> tuple[float, str]:
    """Return when the sources last changed, and the commit that they come from."""
    if not ARCHIVED.startswith("$"):
        unix_s, commit = ARCHIVED.split()
        return int(unix_s), f"g{commit[:8]}"
    try:
        unix_s, commit = _git(root, "log", "-1", "--no-show-signature", "--format=%ct %H").split()
        status = _git(root, "status", "--porcelain", "-z", "-uall", "--no-renames", *SOURCES)
    except (OSError, subprocess.CalledProcessError):
        files = (path for path in root.glob("coeld/**/*.*") if path.suffix not in (".pyc", ".so"))
        return _last_change(files), "unknown"
    if changed := [root / entry[3:] for entry in status.split("\0") if entry]:
        return max(int(unix_s), _last_change(changed)), f"g{commit[:8]}.dirty"
    return int(unix_s), f"g{commit[:8]}"


def _last_change(paths: Iterable[Path]) -> float:
    """A deleted file counts with the time of its folder."""
    existing = (next(filter(Path.exists, (path, *path.parents))) for path in paths)
    return max(path.stat().st_mtime for path in existing)


def _git(root: Path, *words: str) -> str:
    command = ["git", "--git-dir=.git", "--no-optional-locks", *words]
    return subprocess.run(command, cwd=root, capture_output=True, text=True, check=True).stdout
