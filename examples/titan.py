"""torchtitan 0.2.0 across sites, with its own checkpoints, schedule and data loader.

Start this in place of `-m torchtitan.train`, with the same arguments. docs/how-to/training-loop.md has the site's file.
"""

import sys
from pathlib import Path
from types import SimpleNamespace

import torch
from torch.distributed.fsdp import FSDPModule
from torchtitan.config import ConfigManager
from torchtitan.tools.logging import init_logger
from torchtitan.train import Trainer

import p2pcodistill


class SiteTrainer(Trainer):
    def __init__(self, job_config):
        if not job_config.checkpoint.enable or job_config.checkpoint.load_only:
            sys.exit(
                "the global model would not be saved: set checkpoint.enable, without checkpoint.load_only"
            )
        super().__init__(job_config)
        training = job_config.training
        num_batches = (
            self.parallel_dims.dp_replicate * self.parallel_dims.dp_shard * self.gradient_accumulation_steps
        )
        self.tokens_per_step = num_batches * training.local_batch_size * training.seq_len
        self.schedule_steps = training.steps
        training.steps = sys.maxsize  # or torchtitan would save the site's own weights as the final ones

        self.codistiller = p2pcodistill.join(
            self.model_parts[0],
            [*self.optimizers],
            vocabulary=self.tokenizer.get_vocab(),
            num_steps=self.schedule_steps,
        )
        if self.codistiller.is_connected and not self.codistiller.has_global_model:
            sys.exit(
                "this script trains a global model: add the table [global_model] to the files of all sites"
            )
        self.checkpointer.states["codistiller"] = SimpleNamespace(
            state_dict=lambda: self.codistiller.state_dict(sharded=True),  # also if another process saves it
            load_state_dict=self.codistiller.load_state_dict,
        )
        self.updates = self.codistiller.updates()
        self.show_losses_at_node()

    def should_continue_training(self):
        if next(self.updates, None) is None:  # the run is over, or the site is asked to stop
            return False
        # The schedule follows the whole run, which jumps after an absence or a rollback.
        position = min(round(self.codistiller.progress * self.schedule_steps), self.schedule_steps - 1)
        for scheduler in self.lr_schedulers:
            if scheduler.last_epoch != position:
                scheduler.last_epoch = position - 1
                scheduler.step()
        return True

    def train_step(self, data_iterator):
        super().train_step(data_iterator)
        self.codistiller.step(num_tokens=self.tokens_per_step)

    def train(self):
        super().train()
        for module in self.model_parts[0].modules():  # validation leaves some unsharded, which breaks saving
            if isinstance(module, FSDPModule):
                module.reshard()
        checkpointer = self.checkpointer
        if self.step % checkpointer.interval:  # to resume here after a stop, or in a later stage
            checkpointer.interval = 1
            checkpointer.save(self.step)
        checkpointer._async_wait()

        self.codistiller.finish()
        if not self.codistiller.stop_requested:
            checkpointer.folder = str(Path(self.job_config.job.dump_folder, "global-model"))
            checkpointer.save(0, last_step=True)

    def show_losses_at_node(self):
        metrics = self.metrics_processor
        log = metrics.log
        log_validation = metrics.log_validation

        def log_both(step, loss, *arguments, **options):
            log(step, loss, *arguments, **options)
            self.codistiller.log(loss=loss)

        def log_validation_both(loss, step):
            log_validation(loss, step)
            self.codistiller.log(val_loss=loss)

        metrics.log = log_both
        metrics.log_validation = log_validation_both

    def close(self):
        self.codistiller.close()
        super().close()


if __name__ == "__main__":
    init_logger()
    trainer = SiteTrainer(ConfigManager().parse_args())
    try:
        trainer.train()
    finally:
        trainer.close()
    torch.distributed.destroy_process_group()
