"""Edits the files in a mirror of format 1, whose names and manifest hold their checksums."""

import contextlib
import json
import shutil
import tempfile
from pathlib import Path

from xxhash import xxh3_128_hexdigest


def manifest_of(mirror):
    return json.loads(max(mirror.glob("manifest-*.json")).read_text())


@contextlib.contextmanager
def opened(mirror):
    """Yields a folder with the uploaded files in run/, and the mirror's own in index/. Stores them
    again afterwards, with new checksums and sizes. No file may exceed one block."""
    with tempfile.TemporaryDirectory() as temporary:
        run, index = Path(temporary, "run"), Path(temporary, "index")
        for name, entry in manifest_of(mirror)["files"].items():
            (run / name).parent.mkdir(parents=True, exist_ok=True)
            (run / name).write_bytes(b"".join(map(Path.read_bytes, _objects(mirror, entry))))
        index.mkdir()
        for file in [*mirror.glob("*.json")]:
            shutil.move(file, index)
        lasting = "".join(file.read_text() for file in index.glob("lasting-*.json"))
        for block in [*mirror.glob("blocks/*")]:
            if block.stem not in lasting:
                block.unlink()

        yield Path(temporary)

        manifest = manifest_of(index)
        for name, entry in manifest["files"].items():
            if data := (run / name).read_bytes():
                entry |= {"size": len(data), "blocks": [xxh3_128_hexdigest(data)]}
                _objects(mirror, entry)[0].write_bytes(data)
        (old,) = index.glob("manifest-*.json")
        old.unlink()
        data = json.dumps(manifest, separators=(",", ":")).encode()
        (index / f"{old.name.rpartition('-')[0]}-{xxh3_128_hexdigest(data)}.json").write_bytes(data)
        shutil.copytree(index, mirror, dirs_exist_ok=True)


def _objects(mirror, entry):
    return [mirror / entry.get("whole", f"blocks/{block}.block") for block in entry["blocks"]]
