"""Fine-tunes a causal language model with transformers' Trainer. It knows nothing of fthsdp.

Its tokens are random, because only their number matters for memory and time: see docs/dry-runs.md.
"""

import argparse
import tempfile

import peft
import torch
import transformers

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--model", required=True, help="a name on the Hugging Face Hub, or a folder")
parser.add_argument("--method", choices=["full", "lora", "qlora"], default="lora")
parser.add_argument("--batch-size", type=int, default=1, help="sequences on each GPU")
parser.add_argument("--dtype", choices=["bfloat16", "float16"], default="bfloat16", help="float16 for a T4")
parser.add_argument("--length", type=int, default=1024)
switch = argparse.BooleanOptionalAction  # Each also has a form such as --no-fsdp.
parser.add_argument("--recompute", action=switch, default=False, help="use gradient checkpointing")
parser.add_argument("--fsdp", action=switch, help="shard the model over all ranks")
options = parser.parse_args()

dtype = getattr(torch, options.dtype)
# Loss scaling needs the trained weights in float32, as PEFT keeps its own.
loading = {"dtype": torch.float32 if options.method == "full" and dtype == torch.float16 else dtype}
stored = getattr(transformers.AutoConfig.from_pretrained(options.model), "quantization_config", {})
if stored.get("quant_method") == "mxfp4":  # gpt-oss comes in this format, which has no backward pass.
    loading["quantization_config"] = transformers.Mxfp4Config(dequantize=True)
if options.method == "qlora":
    loading["quantization_config"] = transformers.BitsAndBytesConfig(
        load_in_4bit=True,
        bnb_4bit_quant_type="nf4",
        bnb_4bit_use_double_quant=True,
        bnb_4bit_compute_dtype=dtype,
    )
model = transformers.AutoModelForCausalLM.from_pretrained(options.model, **loading)
if options.method == "qlora":
    model = peft.prepare_model_for_kbit_training(model, use_gradient_checkpointing=options.recompute)
if options.method != "full":
    model = peft.get_peft_model(
        model, peft.LoraConfig(r=16, target_modules="all-linear", task_type="CAUSAL_LM")
    )

sequences = torch.randint(model.config.get_text_config().vocab_size, (64, options.length))
data = [{"input_ids": tokens, "labels": tokens} for tokens in sequences] * 1024
with tempfile.TemporaryDirectory() as output:
    arguments = transformers.TrainingArguments(
        output,
        per_device_train_batch_size=options.batch_size,
        max_steps=100,
        bf16=dtype == torch.bfloat16,
        fp16=dtype == torch.float16,
        gradient_checkpointing=options.recompute,
        optim="paged_adamw_8bit" if options.method == "qlora" else "adamw_torch_fused",
        fsdp=options.fsdp or None,
        save_strategy="no",
        report_to="none",
    )
    transformers.Trainer(model, arguments, train_dataset=data).train()
