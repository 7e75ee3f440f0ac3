"""Keys of metrics.jsonl whose exported names would collide."""

from prometheus_client.parser import text_string_to_metric_families
from run_events import followed

from torchtitan_rl_ft.reports.prometheus import exposition


def test_each_key_keeps_a_name_of_its_own(tmp_path):
    model = followed(tmp_path, 8).model

    def scraped(row):
        model.add_metrics({"step": 1, **{f"rewards/{key}": value for key, value in row.items()}})
        text = exposition(model, model.measure(), run="run", healthy=True, now_mono_s=0.0).decode()
        samples = (s for family in text_string_to_metric_families(text) for s in family.samples)
        return {s.value: s.name for s in samples if s.name.startswith("rl_ft_rewards_")}

    names = scraped({"pass@1": 1, "pass_1": 2, "格式": 3, "长度": 4, "t_s": 5, "t_seconds": 6})
    assert len(set(names.values())) == 6
    assert (names[1], names[5]) == ("rl_ft_rewards_pass_1", "rl_ft_rewards_t_seconds")
    assert scraped({"pass_1": 2, "长度": 4}) == {2: names[2], 4: names[4]}
