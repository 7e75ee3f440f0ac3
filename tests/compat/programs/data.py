"""Columns and tool results that hold or name media."""

import base64
import io
import json
import sys

from PIL import Image
from support.tool_models import save_tool_model

from .program import V0_1, V0_2, V0_3, V0_4, Follow, program

ONLY_NAMES_MEDIA = "0.4.0 took a name or a URL for an image, which a text model cannot see."
OWN_MODEL = {
    "model.hf_assets_path": "./model",
    "model.name": None,
    "model.flavor": None,
    "rollout.max_prompt_tokens": 1000,
    "rollout.max_response_tokens": 1000,
    "training.seq_len": 2048,
}


def rows_and_reward(user):
    found = user.preview("--response", "1")
    return {name: found.get(name) for name in ("exit code", "rows", "reward")}


@program(V0_1, Follow(V0_3, ("exit code", "rows", "reward"), ONLY_NAMES_MEDIA))
def columns_that_name_media(user):
    """A text model's data has a URL, the path of a recording, and in one row a photo's name."""

    def columns(n):
        return {
            "image_url": f"https://shop.example/{n}.jpg",
            "audio_path": f"calls/{n}.wav",
            "photo": "30.jpg" if n == 30 else None,
        }

    user.write_job({"rl.reward": "task.py:has_them"}, columns)
    user.write(
        "task.py",
        """
        def has_them(image_url, audio_path, completions, **_):
            return [float(image_url[0].endswith(".jpg") and audio_path[0].endswith(".wav"))]
        """,
    )
    return rows_and_reward(user)


@program(V0_1, Follow(V0_4, ("exit code",), "Earlier releases trained without the pictures."))
def pictures_for_a_text_model(user):
    """A text model's data holds the pictures themselves."""
    Image.new("RGB", (32, 32)).save(png := io.BytesIO(), "PNG")
    picture = "data:image/png;base64," + base64.b64encode(png.getvalue()).decode()
    user.write_job(columns=lambda n: {"image": picture})
    return {"exit code": user.preview()["exit code"]}


def write_urls_in_half_the_rows(user):
    user.write_job(
        {"data.skip_bad_rows": True},
        lambda n: {"image_url": f"https://shop.example/{n}.jpg" if n % 2 else None},
    )


@program(V0_1, Follow(V0_3, ("rows",), ONLY_NAMES_MEDIA))
def skip_bad_rows_with_urls(user):
    """With data.skip_bad_rows, rows with a URL are not bad."""
    write_urls_in_half_the_rows(user)
    return rows_and_reward(user)


# No command reads a data position without a real job, so this uses internal names.
CONTINUE_DATA = """
import json, sys
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.data.prompt_source import DatasetSource
from torchtitan_rl_ft.models.tiny import make_tiny_model, tiny_tokenizer
from torchtitan_rl_ft.rollout.protocols import PluginContext

data = resolve(["--job.config_file", "job.toml"]).sections.data
source = DatasetSource(data, PluginContext(0, tiny_tokenizer(), make_tiny_model("model", 0)), 0)
source.load_state_dict(json.loads(sys.argv[1]))
print(json.dumps([prompt.text for prompt in source.next(8)]))
"""
# What two releases stored for that data after 8 prompts.
POSITION = {"seed": 0, "epoch": 0, "position": 8, "columns": ["prompt", "answer"], "commit": ""}
POSITION_OF_0_3 = POSITION | {
    "size": 40,
    "content": "4ff76872de1fb61da95bcdc0bb954b8e",
    "training_rows": "5aeb7af5f0cce56e",
}
POSITION_OF_0_4 = POSITION | {
    "size": 20,
    "content": "c25501a5dedff996812f35af1e1a02c4",
    "training_rows": "84ed8a7f2126eaf1",
}


def next_prompts(user, position):
    write_urls_in_half_the_rows(user)
    done = user.call(sys.executable, "-c", CONTINUE_DATA, json.dumps(position))
    return {"next prompts": json.loads(done.stdout) if done.returncode == 0 else "refused"}


@program(V0_3, Follow(V0_3, ("next prompts",), ONLY_NAMES_MEDIA))
def resume_with_urls(user):
    """A run of 0.3.0 on that data continues with the same prompts."""
    return next_prompts(user, POSITION_OF_0_3)


@program(V0_4)
def resume_without_the_rows_with_urls(user):
    """So does a run of 0.4.0, which had left out the rows with a URL."""
    return next_prompts(user, POSITION_OF_0_4)


@program(V0_2, Follow(V0_3, ("exit code", "the model sees the hit", "reward"), ONLY_NAMES_MEDIA))
def search_hit_describes_an_image(user):
    """A tool returns search results as JSON, and one of them has the URL of an image."""
    user.write_job({"environment.tools": ["task.py:search"], **OWN_MODEL})
    save_tool_model(user.path / "model")
    user.write(
        "task.py",
        '''
        def search() -> list:
            """Search the shop."""
            return [
                {"type": "page", "title": "1"},
                {"type": "image", "title": "2", "image_url": "https://shop.example/2"},
            ]
        ''',
    )
    call = '<tool_call>\n{"name": "search", "arguments": {}}\n</tool_call>'
    found = user.preview("--response", call, "--response", "1")
    return {
        "exit code": found["exit code"],
        "the model sees the hit": "shop.example" in json.dumps(found.get("turns")),
        "reward": found.get("reward"),
    }


@program(V0_4)
def image_path_is_an_image_for_rewards(user):
    """A column has the paths of the prompts' images. Rewards use it as a PIL image."""
    from vision_models import make_vision_model, picture  # slow to import

    make_vision_model(user.path / "model", "qwen2_5_vl")
    picture(0, width=40, height=24).save(user.path / "photo.png")
    rewards = ["task.py:width", "task.py:compute_score", "task.py:is_pil"]
    user.write_job({"rl.reward": rewards, **OWN_MODEL}, lambda n: {"image_path": "photo.png"})
    user.write(
        "task.py",
        """
        import numpy
        from PIL import Image

        def width(completions, image_path, **_):
            return [image.width for image in image_path]

        def compute_score(data_source, solution_str, ground_truth, extra_info):
            return numpy.asarray(extra_info["image_path"].convert("L")).size

        def is_pil(completions, image_path, **_):
            return [float(isinstance(image, Image.Image)) for image in image_path]
        """,
    )
    found = user.preview("--response", "1")
    return {
        "exit code": found["exit code"],
        "rewards": {name: term["reward"] for name, term in found.get("rewards", {}).items()},
        "images of the prompt": len(found.get("images", {}).get("of_row", [])),
    }


@program(V0_4)
def two_image_columns(user):
    """The model compares the images of two columns, which the prompt does not place."""
    from vision_models import make_vision_model, picture  # slow to import

    make_vision_model(user.path / "model", "qwen2_5_vl")
    columns = {}
    for seed, name in enumerate(("before", "after")):
        picture(seed, width=40, height=24).save(png := io.BytesIO(), "PNG")
        columns[name] = "data:image/png;base64," + base64.b64encode(png.getvalue()).decode()
    user.write_job(OWN_MODEL, lambda n: columns)
    found = user.preview()
    return {
        "exit code": found["exit code"],
        "images of the prompt": len(found.get("images", {}).get("of_row", [])),
    }
