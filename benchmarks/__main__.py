"""Starts the benchmark that is named on the command line, or lists all of them."""

import runpy
import sys

BENCHMARKS = {
    "single.device": "this machine's speed; with --gguf, beside llama.cpp",
    "single.context": "prefill and decode by context length, beside ik_llama.cpp",
    "single.backends": "ONNX Runtime's CPU provider beside the native kernels",
    "single.arm_cycles": "estimated speed of the kernels on a Cortex-A76 or A72",
    "single.arm_layer": "estimated time of each part of a layer's prefill on four Raspberry Pis",
    "single.frame_fusion": "what fusing a still camera's frames gains and loses",
    "single.attention_pruning": "what a KL budget gains and loses on long prompts",
    "single.kv_accuracy": "what the 8-bit KV cache costs a trained model",
    "distributed.swarm": "a model over several devices in the lab (root)",
    "distributed.rpc": "one, two and four devices, beside llama.cpp's RPC back end (root)",
    "distributed.sharing": "two daemons on a core each, beside one with two threads",
    "distributed.scaling": "what two and four devices gain over one (root)",
    "distributed.users": "total and per-user speed on 1 to 64 devices; with --lab, measured (root)",
    "distributed.drafts": "what a draft head gains, and where a pass's time goes (root)",
    "distributed.all_reduce": "what all-reduces cost in real time, beside another checkout",
    "distributed.switch_queue": "what a switch with little memory costs a prefill (root)",
    "distributed.forwarding": "what running each request on the best member gains (root)",
    "distributed.busy": "what other programs on one device cost, and a slow core (root)",
    "distributed.pruning": "prefill speed against KL divergence with pruning by depth (root)",
    "distributed.paper": "the paper's quantities for Granite on one to three devices (root)",
    "distributed.footprint": "the memory, processor time and traffic of an idle device (root)",
    "distributed.lab_calibration": "checks the lab's links, disks and time dilation (root)",
    "faults.spilling": "what KV copies on disk cost, and the pause beside the plan's (root)",
    "api.serving": "batching, latency, prefix cache and failover (root)",
    "api.tasks": "the wait for three whole tasks, beside any OpenAI-compatible server",
    "api.tool_calls": "scores the tool calls of an OpenAI-compatible server",
    "api.extraction": "what the descriptions in a schema gain in 30 extractions",
    "large.offload": "experts on disk, in small control groups (root)",
    "large.rehearsal_2bit": "the plan's memory for Qwen3-Coder-Next in UD-IQ2_M (root)",
    "large.gemma_edge": "Gemma 4 E2B beside llama.cpp, on two ranks, its plan and memory",
    "simulated.market": "the auction's outcome against the exact optimum",
    "simulated.hidden_truth": "layouts when devices and links differ from their offers",
    "simulated.repairs": "the weights that move when a board leaves a large swarm, or reboots",
    "simulated.settling": "how a simulated swarm settles after each kind of event",
    "simulated.week": "the weights that 16 boards read in a week of users, reboots and a power cut",
}
"""Maps each module to what it measures. The last part of a module's name is the benchmark's."""
MODULES = {module.rpartition(".")[2]: module for module in BENCHMARKS}


def usage() -> str:
    lines = [f"  {name:<17}{BENCHMARKS[module]}" for name, module in MODULES.items()]
    return "\n".join(["usage: benchmarks/run NAME [--help] [OPTIONS]", "", *lines])


def main() -> int:
    name = sys.argv.pop(1) if len(sys.argv) > 1 else "--help"
    if name in ("-h", "--help"):
        print(usage())
        return 0
    if name not in MODULES:
        print(f"There is no benchmark {name!r}.\n\n{usage()}", file=sys.stderr)
        return 2
    runpy.run_module(f"benchmarks.{MODULES[name]}", run_name="__main__", alter_sys=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
