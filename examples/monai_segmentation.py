"""Semantic segmentation of four handwritten digits with MONAI's `SupervisedTrainer`.

    pip install monai pytorch-ignite
    python examples/monai_segmentation.py                     trains alone
    p2pcodistill simulate examples/monai_segmentation.py      compares that with training together
    python examples/monai_segmentation.py --load RUN_FOLDER   tests the model that a site has kept

MONAI owns the loop, so two handlers make the calls of each step.
"""

import argparse

import torch
from monai.data import DataLoader, Dataset
from monai.engines import IterationEvents, SupervisedTrainer
from monai.losses import DiceCELoss
from monai.metrics import compute_dice
from monai.networks import one_hot
from monai.networks.nets import UNet
from monai.transforms import Compose, EnsureTyped, RandGaussianNoised
from monai.utils import set_determinism
from sklearn.datasets import load_digits

import p2pcodistill

NUM_CLASSES = 11  # the background, and ten digits
parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=30)
parser.add_argument("--load", metavar="RUN_FOLDER")
args = parser.parse_args()
site = p2pcodistill.site()
set_determinism(site.seed)


def read_scans():
    """449 pictures of 16 x 16 pixels, and their masks."""
    digits = load_digits()
    ink = torch.tensor(digits.images[:-1], dtype=torch.float32) / 16
    masks = (ink > 0.3) * torch.tensor(digits.target[:-1] + 1)[:, None, None]
    tiled = (each.view(-1, 2, 2, 8, 8).transpose(2, 3).reshape(-1, 1, 16, 16) for each in (ink, masks))
    return [{"image": image, "label": label} for image, label in zip(*tiled, strict=True)]


scans, typed = read_scans(), EnsureTyped(["image", "label"])
own = scans[site.number : 320 : 10]  # masks are costly, so each of up to ten sites has 32
loader = DataLoader(
    Dataset(own, Compose([typed, RandGaussianNoised("image", 1.0)])), batch_size=8, shuffle=True
)
held_out, unseen = DataLoader(Dataset(scans[-128:], typed), batch_size=64)
model = UNet(2, 1, NUM_CLASSES, channels=(16, 32, 32), strides=(2, 2), num_res_units=1)
criterion = DiceCELoss(to_onehot_y=True, softmax=True)


def validate(model):
    return criterion(model(held_out["image"]), held_out["label"])


def test(model):  # plain tensors are far quicker to score
    found = one_hot(model(unseen["image"].as_tensor()).argmax(1, keepdim=True), NUM_CLASSES)
    dice = compute_dice(found, one_hot(unseen["label"].as_tensor(), NUM_CLASSES), include_background=False)
    return {"dice": dice.nanmean().item()}, len(found)


def train():
    optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
    trainer = SupervisedTrainer("cpu", args.epochs, loader, model, optimizer, criterion, decollate=False)
    sizes = {"weight": len(own), "num_steps": args.epochs * len(loader)}
    codistiller = p2pcodistill.join(
        model, optimizer, outputs="classes", class_axis=1, validate=validate, test=test, **sizes
    )

    @trainer.on(IterationEvents.LOSS_COMPLETED)
    def distil(engine):
        batch = engine.state.output
        batch["loss"] = batch["loss"] + codistiller.loss(batch["pred"], batch["image"], batch["label"])

    @trainer.on(IterationEvents.MODEL_COMPLETED)
    def exchange(engine):
        codistiller.step()
        if codistiller.stop_requested:
            engine.terminate()

    trainer.run()
    codistiller.finish()  # under a node, this writes the kept model into the run folder


if args.load:
    p2pcodistill.load_weights(model, args.load)
else:
    train()
print(f"Dice of the ten digits on the test pictures: {test(model.eval())[0]['dice']:.4f}")
