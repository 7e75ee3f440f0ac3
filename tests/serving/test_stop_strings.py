"""Where a stop string ends a sample, on engines that match as SGLang does."""

import pytest
from router_bench import EOS, Bench, say, whole
from support.chat_models import save_tokenizer
from tokenizers import Tokenizer, decoders, models

from torchtitan_rl_ft.journal.samples import GenerateRequest, Sample
from torchtitan_rl_ft.rollout.episode import Episode
from torchtitan_rl_ft.serving.engines.client import EngineUnreachable
from torchtitan_rl_ft.serving.sampling.progress import Progress
from torchtitan_rl_ft.serving.sampling.stopping import Stopper
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.chat.last_turn import LastTurn
from torchtitan_rl_ft.task.chat.stop_strings import StopStrings

PIECES = ["<think>", "ab", "ab.", "ab,", "</", "think>", "a", "b!", "c", "ab?", "d"]
IDS = whole(1, len(PIECES))
TOKENIZER = Tokenizer(models.WordLevel(dict(zip(PIECES, IDS, strict=True))))
TOKENIZER.decoder = decoders.Fuse()


@pytest.mark.parametrize(
    ("strings", "text", "kept"),
    [
        (["c", "b"], "abc", "ab"),
        (["x", ""], "abc", "abc"),
        (["b"], "<think>b</think>abc", "<think>b</think>ab"),
        (["b"], "<think>bc", "<think>bc"),
        (["\n"], "<think>\n</think>\n\na\nb", "<think>\n</think>\n\na\n"),
        (["\na"], "<think></think>\nab", "<think></think>\na"),
        (["</think>"], "<think>a</think>b", "<think>a</think>"),
        (["[/THINK]"], "[THINK]a[/THINK]b", "[THINK]a[/THINK]"),
    ],
)
def test_the_first_string_outside_thinking_ends_a_text(strings, text, kept):
    assert StopStrings(strings).cut(text, keep=True) == kept


@pytest.mark.parametrize(
    ("prompt", "kept"), [("Use <think> tags.", "a;"), ("<think>\n", "a;</think>b;")]
)
def test_a_single_turn_and_its_preview_keep_the_string(tmp_path, prompt, kept):
    codec, text = Codec.of(save_tokenizer(tmp_path), stop=[";"]), "a;</think>b;c"
    episode, ids = Episode(0, codec.encode(prompt), 99, codec), codec.encode(text)
    episode.add_reply(Sample(ids, [0.0] * len(ids), [1] * len(ids), "stop"))
    previewed = codec.as_sampled(text, episode.prompt_ids)
    assert episode.response().text == previewed.text == kept
    assert previewed.token_ids == codec.encode(kept)


async def test_a_string_does_not_count_in_a_thought_that_the_prompt_began_with_words():
    sampling, held = {"max_new_tokens": 9, "stop": "ab"}, [Sample([IDS[1]], [-0.5], [7], "stop")]
    prompt = [IDS[PIECES.index(piece)] for piece in ("d", "<think>", *"c" * 20)]
    request = GenerateRequest("r", prompt, 1, sampling, [1], 60, held=held, stop_in_thinking=False)
    stopper, (draft,) = Stopper(request, LastTurn(TOKENIZER, {EOS}, "d")), Progress(request).drafts
    await stopper.settle({0: draft})
    assert draft.finish_reason is None and stopper.for_engine(0) == ["</think>"]


def engine_that_dies_after(tokens):
    async def script(engine, body, take):
        held, (asked,) = len(body["input_ids"][0]) - 2, body["sampling_params"]
        assert len(asked["stop"]) <= 32
        for n in range(1, asked["max_new_tokens"] + 1):
            if held + n == tokens:
                say(engine, body, take, 0, 0, n)
                engine.gone.set()
                raise EngineUnreachable("killed")
            if any(stop in "".join(PIECES[held : held + n]) for stop in asked["stop"]):
                return say(engine, body, take, 0, 0, n, {"type": "stop"})
        return say(engine, body, take, 0, 0)

    return script


async def generate(dies=None, held=None, in_thinking=False, **sampling):
    bench = Bench(engine_that_dies_after(dies), engine_that_dies_after(None))
    sampling = {"max_new_tokens": len(IDS), "stop": "ab"} | sampling
    request = GenerateRequest(
        "r", [1, 1], 1, sampling, [1], 60.0, held=held, stop_in_thinking=in_thinking
    )
    stopper = Stopper(request, LastTurn(TOKENIZER, {EOS}, ""))
    (sample,) = await bench.router.generate(request, stopper=stopper)
    assert sample.output_ids == IDS[: len(sample.logprobs)]
    return (len(sample.output_ids), sample.finish_reason), bench


async def test_a_thought_is_interrupted_only_once():
    end, bench = await generate()
    assert end == (8, "stop")
    assert sum(len(engine.asked) for engine in bench.engines) == 3
    assert bench.counts == (0, 0) and not bench.moves


async def test_an_engine_continues_to_the_end_tag_of_its_own_model():
    tokenizer = Tokenizer(models.WordLevel({"[THINK]": 0, "ab": 1}))
    sampling, held = {"max_new_tokens": 9, "stop": "ab"}, [Sample([1], [-0.5], [7], "stop")]
    request = GenerateRequest("r", [0], 1, sampling, [1], 60.0, held=held, stop_in_thinking=False)
    stopper, (draft,) = Stopper(request, LastTurn(tokenizer, {EOS}, "")), Progress(request).drafts
    await stopper.settle({0: draft})
    assert draft.finish_reason is None and stopper.for_engine(0) == ["[/THINK]"]


@pytest.mark.parametrize("cut", range(1, 9))
async def test_a_lost_engine_changes_no_token(cut):
    end, bench = await generate(dies=cut)
    assert end == (8, "stop") and bench.engines[0].gone.is_set()
    assert bench.router.wasted_tokens == {5: 3, 7: 2}.get(cut, 0)  # a string straddles these cuts


@pytest.mark.parametrize(
    ("cut", "reason"), [(2, "stop"), (7, None), (8, None), (8, "stop"), (9, None), (11, "length")]
)
async def test_journaled_tokens_may_end_too_early_or_too_late(cut, reason):
    end, _ = await generate(held=[Sample(IDS[:cut], [-0.5] * cut, [7] * cut, reason)])
    assert end == (8, "stop")


@pytest.mark.parametrize(
    ("options", "end"),
    [
        ({"in_thinking": True}, (2, "stop")),
        ({"max_new_tokens": 2}, (2, "length")),
        ({"max_new_tokens": 8}, (8, "stop")),
        ({"stop_token_ids": [IDS[1]]}, (2, "stop")),
        ({"stop": [*map(str, range(40)), "c"]}, (9, "stop")),
    ],
)
async def test_other_ends(options, end):
    assert (await generate(**options))[0] == end
