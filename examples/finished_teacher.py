"""A site that only teaches: it serves a trained Hugging Face model to the other sites, and trains nothing.

Start a node with `--script examples/finished_teacher.py -- FOLDER`, where FOLDER has the model and its tokenizer.
"""

import sys

import transformers

import p2pcodistill

folder = sys.argv[1]
config = transformers.AutoConfig.from_pretrained(folder)
model = getattr(transformers, config.architectures[0]).from_pretrained(folder)

# A student's Trainer declares its vocabulary, and its classes if they have names. So this site has to, too.
vocabulary = transformers.AutoTokenizer.from_pretrained(folder).get_vocab()
classes = [config.id2label[index] for index in range(config.num_labels)]
has_names = classes != [f"LABEL_{index}" for index in range(config.num_labels)]
p2pcodistill.join(model, vocabulary=vocabulary, classes=classes if has_names else None).finish()
