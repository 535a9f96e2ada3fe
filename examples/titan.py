"""torchtitan across sites, with its own checkpoints, schedule and data loader.

Start this in place of `-m torchtitan.train`, with the same arguments.
docs/how-to/pretraining-scripts.md has the site's file.
"""

import sys
from importlib.metadata import version
from types import SimpleNamespace

import torch
from torch.distributed.fsdp import FSDPModule

import p2pcodistill

RELEASE = version("torchtitan").partition("+")[0]


class Site:
    """What a trainer of any release needs to take part. It has to call `join`, and to give the methods that differ."""

    def join(self, model, optimizers, schedulers, checkpointer, training):
        self.model = model
        self.schedulers = schedulers
        self.peak_rates = [[*scheduler.base_lrs] for scheduler in schedulers]
        self.checkpointer = checkpointer
        self.schedule_steps = training.steps
        training.steps = sys.maxsize  # or torchtitan would save the site's own weights as the final ones
        self.unsaved_step = None

        self.codistiller = p2pcodistill.join(
            model, [*optimizers], vocabulary=self.tokenizer.get_vocab(), num_steps=self.schedule_steps
        )
        if self.codistiller.is_connected and not self.codistiller.has_global_model:
            sys.exit(
                "this script trains a global model: add the table [global_model] to the files of all sites"
            )
        checkpointer.states["codistiller"] = SimpleNamespace(
            state_dict=lambda: self.codistiller.state_dict(sharded=True),  # also if another process saves it
            load_state_dict=self.resume,
        )
        self.updates = self.codistiller.updates()
        self.show_losses_at_node()

    def resume(self, state):
        if state["run"] and not self.codistiller.is_connected:
            sys.exit(
                f"{self.checkpointer.folder} holds the checkpoints of a site, which training alone would replace: "
                "start this script through the site's node, or give it another dump_folder"
            )
        self.codistiller.load_state_dict(state)

    def should_continue_training(self):
        if next(self.updates, None) is None:  # the run is over, or the site is asked to stop
            return False
        # The schedule follows the whole run, which jumps after an absence or a rollback.
        position = min(round(self.codistiller.progress * self.schedule_steps), self.schedule_steps - 1)
        for scheduler, rates in zip(self.schedulers, self.peak_rates, strict=True):
            if (scheduler.last_epoch, scheduler.base_lrs) != (position, rates):
                scheduler.base_lrs = rates  # a checkpoint must not override a corrected learning rate
                scheduler.last_epoch = position - 1
                scheduler.step()
        return True

    def train_step(self, data_iterator):
        super().train_step(data_iterator)
        self.codistiller.step(num_tokens=self.tokens_per_step())
        self.unsaved_step = self.step if self.step % self.checkpointer.interval else None

    def train(self):
        super().train()
        for module in self.model.modules():  # validation leaves some unsharded, which breaks saving
            if isinstance(module, FSDPModule):
                module.reshard()
        if self.unsaved_step:  # to resume here after a stop, or in a later stage
            self.checkpointer.interval = 1
            self.checkpointer.save(self.unsaved_step)
        self.wait_for_saving()

        self.codistiller.finish()
        if self.codistiller.is_connected and not self.codistiller.stop_requested:
            self.checkpointer.folder = f"{self.dump_folder}/global-model"
            self.checkpointer.save(0, last_step=True)

    def show_losses_at_node(self):
        metrics = self.metrics_processor
        log = metrics.log
        log_validation = metrics.log_validation

        def log_both(step, loss, *arguments, **options):
            log(step, loss, *arguments, **options)
            self.codistiller.log(loss=loss)

        def log_validation_both(loss, step, **options):
            log_validation(loss, step, **options)
            self.codistiller.log(val_loss=loss)

        metrics.log = log_both
        metrics.log_validation = log_validation_both

    def close(self):
        self.codistiller.close()
        super().close()


if RELEASE == "0.4.0":
    from torchtitan.components.checkpointer import CheckpointManager
    from torchtitan.config import ConfigLoader
    from torchtitan.observability.logging import init_logger
    from torchtitan.observability.structured_logger import init_structured_logger
    from torchtitan.trainer import Trainer

    def read_config():
        config = ConfigLoader().load()
        if type(config) is not Trainer.Config or config.create_seed_checkpoint:
            sys.exit("this script only trains with a plain Trainer.Config, without create_seed_checkpoint")
        init_structured_logger(
            source="training", output_dir=config.dump_folder, enable=config.debug.enable_structured_logging
        )
        return config

    class SiteTrainer(Site, Trainer):
        def __init__(self, config):
            if not isinstance(config.checkpointer, CheckpointManager.Config) or config.checkpointer.load_only:
                sys.exit(
                    "the global model would not be saved: set checkpointer=CheckpointManager.Config(), without load_only"
                )
            super().__init__(config)
            self.dump_folder = config.dump_folder
            model = self.engine.model_parts[0]
            optim = self.engine.optim
            self.join(model, optim.optimizers, optim.lr_schedulers, self.engine.checkpointer, config.training)

        @property
        def step(self):
            return self.engine.num_completed_steps

        def tokens_per_step(self):
            ranks = self.engine.parallelism_context
            num_batches = ranks.dp_replicate * ranks.dp_shard * self.gradient_accumulation_steps
            return num_batches * self.config.training.num_tokens_per_microbatch_per_dp_rank

        def wait_for_saving(self):
            self.checkpointer.maybe_wait_for_saving()

elif RELEASE == "0.2.0":
    from torchtitan.config import ConfigManager
    from torchtitan.tools.logging import init_logger
    from torchtitan.train import Trainer

    def read_config():
        return ConfigManager().parse_args()

    class SiteTrainer(Site, Trainer):
        def __init__(self, job_config):
            if not job_config.checkpoint.enable or job_config.checkpoint.load_only:
                sys.exit(
                    "the global model would not be saved: set checkpoint.enable, without checkpoint.load_only"
                )
            super().__init__(job_config)
            self.dump_folder = job_config.job.dump_folder
            model = self.model_parts[0]
            self.join(model, self.optimizers, self.lr_schedulers, self.checkpointer, job_config.training)

        def tokens_per_step(self):
            ranks = self.parallel_dims
            num_batches = ranks.dp_replicate * ranks.dp_shard * self.gradient_accumulation_steps
            return num_batches * self.job_config.training.local_batch_size * self.job_config.training.seq_len

        def wait_for_saving(self):
            self.checkpointer._async_wait()

else:
    sys.exit(
        f"this script works with torchtitan 0.4.0 and 0.2.0, and not with {RELEASE}: install one of these"
    )


if __name__ == "__main__":
    init_logger()
    trainer = SiteTrainer(read_config())
    try:
        trainer.train()
    finally:
        trainer.close()
    torch.distributed.destroy_process_group()
