"""Four real ranks, sharded by FSDP, HSDP, TP and both: what they write is one whole image."""

import json
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
from safetensors.numpy import load_file

from torchtitan_rl_ft.weights.dtype_casts import cast
from torchtitan_rl_ft.weights.manifest import read_and_verify
from torchtitan_rl_ft.weights.messages import PublishRequest

pytestmark = pytest.mark.extended

SCRIPT = Path(__file__).parents[1] / "fakes" / "shard_ranks.py"
RANKS = 4
LAYOUTS = ("alone", "fsdp", "hsdp", "tp", "fsdp_tp", "beside_tp")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("ranks")
    done = subprocess.run(
        [sys.executable, SCRIPT, path], capture_output=True, text=True, timeout=110
    )
    assert done.returncode == 0, done.stderr[-3000:]
    return path


def told(folder):
    return [json.loads((folder / f"told.{rank}").read_text()) for rank in range(RANKS)]


def assembled(path):
    """The tensors' bytes in the uploads of a publish, and how many of them each upload has."""
    request = msgspec.json.decode(path.read_bytes(), type=PublishRequest)
    manifest, shares = request.manifest, []
    image = bytearray(manifest.image.nbytes)
    for upload, indices in request.uploads:
        written = memoryview(Path(upload.file).read_bytes())
        chunks = [manifest.chunks[index] for index in indices]
        assert all(chunk.matches(written) for chunk in chunks)
        shares.append(sum(chunk.end - chunk.start for chunk in chunks))
        for start, end in (chunk.range for chunk in chunks):
            image[start:end] = written[start:end]
    return image[len(manifest.image.header) :], shares


@pytest.mark.timeout(120)
@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_ranks_write_the_whole_image_each_byte_once(folder, layout):
    image, shares = assembled(folder / layout / "publish-1.json")
    whole = (folder / layout / "whole").read_bytes()
    assert image == whole
    assert len(shares) == 2 and sum(shares) == len(whole)
    assert max(shares) - min(shares) < 0.02 * len(whole)
    assert [said[f"version {layout}"] for said in told(folder)] == [7] * RANKS


@pytest.mark.timeout(120)
@pytest.mark.parametrize("over", ["memory", "disk"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_nan_on_one_rank_is_refused_by_all(folder, layout, over):
    refused = {said.get(f"NaN {layout} {over}") for said in told(folder)}
    [why] = refused
    assert "'model.up.weight' holds NaN" in why


@pytest.mark.timeout(120)
@pytest.mark.parametrize("layout", LAYOUTS)
def test_cast_shards_add_up_to_the_cast_model(folder, layout):
    whole = bytes(cast((folder / layout / "whole").read_bytes(), "F32", "BF16"))
    assert assembled(folder / layout / "publish-3.json")[0] == whole
    on_disk = folder / layout / "weights" / "step-4-abababab"
    header = read_and_verify(on_disk).image.header
    assert (on_disk / "model.safetensors").read_bytes() == header + whole


@pytest.mark.timeout(120)
def test_the_ranks_outwait_a_disk_that_is_slower_than_their_collectives_timeout(folder):
    assert [said["slow disk"] for said in told(folder)] == [7] * RANKS


@pytest.mark.timeout(120)
@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_ranks_write_a_whole_split_export(folder, layout):
    first, second = map(load_file, sorted((folder / layout).glob("export/*.safetensors")))
    exported = b"".join(tensor.tobytes() for _, tensor in sorted((first | second).items()))
    assert exported == (folder / layout / "whole").read_bytes()
