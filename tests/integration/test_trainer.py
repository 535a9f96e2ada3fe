"""Sites whose scripts are a `Trainer` and one line. That it learns from a teacher, `test_examples` tests without a node."""

from pathlib import Path

import pytest

EXAMPLES = Path(__file__).parents[2] / "examples"
FASTER = {
    "max_steps=300": "max_steps=30",
    "size=16": "size=4",
    "max_length=64": "max_length=16",
    "=100": "=10",
    "=20": "=5",
}
WAITING = """
import time, transformers

class Waiting(transformers.TrainerCallback):
    def on_step_end(self, _, state, *__, **___):
        # However busy the machine is, a teacher comes before training ends.
        while state.global_step == 10 and not trainer.codistiller.teacher_versions:
            trainer.codistiller._collaboration.rounds.find_teachers(10)
            time.sleep(0.05)

trainer.add_callback(Waiting())
trainer.train()
"""


async def test_a_trainer_tells_its_node_how_it_does_and_ends_with_a_model(sites):
    await train(sites, sites.make("berlin", peers=[]), ending="\ntrainer.train()\n")


@pytest.mark.soak
async def test_two_trainers_teach_each_other(sites):
    made = sites.make("berlin", "tokyo")
    await train(sites, made, ending=WAITING)
    for site in made:
        assert site.all("teacher-swapped") and not site.all("worker-warned"), site.log()
        assert [record for record in site.all("step-measured") if record["distillation_loss"] is not None]


async def train(sites, made, *, ending):
    script = sites.folder / "trainer.py"
    code = (EXAMPLES / "trainer.py").read_text()
    for text, faster in FASTER.items():
        assert text in code
        code = code.replace(text, faster)
    script.write_text(code.replace("\ntrainer.train()\n", ending))
    (sites.folder / "docstrings.py").write_text((EXAMPLES / "docstrings.py").read_text())
    for number, site in enumerate(made):
        site.set(group={"script": str(script), "script_arguments": [str(number)]})
    for site in made:
        await site.start()
    for site in made:
        assert await site.wait() == 0, site.log()
        assert site.all("step-measured")
        assert [record["step"] for record in site.all("evaluated")] == [10, 20, 30]
        assert [record["finished"] for record in site.all("training-ended")] == [True]
        assert (site.run_folder / "trainer" / "model" / "model.safetensors").exists()
