import pytest
from card_parts import card

from torchtitan_rl_ft.base.host.gpus import visible_gpus
from torchtitan_rl_ft.models.platform import fla_package


@pytest.fixture(autouse=True)
def needs_a_gpu():
    if not visible_gpus():
        pytest.skip("no GPU is visible: see `nvidia-smi` and CUDA_VISIBLE_DEVICES")
    if not (card().uuid and card().memory_bytes):
        pytest.skip("`nvidia-smi` does not give the size of the first GPU")


@pytest.fixture
def kind(request):
    """The kind of model, as an indirect parameter."""
    if request.param == "recurrent" and not fla_package.installed():
        pytest.skip(f"needs `pip install {fla_package.NAME}=={fla_package.VERSION}`")
    return request.param
