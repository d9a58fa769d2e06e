"""The prefix, ``consensus-opt run``: gives a method to a script that does not know this package.

It is called the prefix because a user writes it before the usual training command. ``command`` puts
``site/`` on ``PYTHONPATH``, and the ``sitecustomize`` there calls ``patches.start()`` in each
process that trains. That function patches torch and the other libraries, and is the place to begin
reading.

These words are used throughout:

- A *worker* is a group of ranks that average their gradients in full precision, usually a node. The
  method decides what the workers send to each other.
- *Identical workers* exchange gradients in each step, as under DDP. With *local steps*, each worker
  trains weights of its own, and the workers exchange those in *rounds*.
- A *hidden optimizer* is a ``ConsensusOptimizer`` that the script never sees. It *adopts* one of
  the script's optimizers, and from then on takes that optimizer's steps.
- The *common model* is the workers' mean as of the latest round. Under local steps the script
  evaluates and saves it, and a *supervisor* swaps the worker's own weights in for training.
- A job *falls back* when it gives up local steps for quantized gradients, because the script needs
  identical workers. It *steps aside* when it trains as it would without the prefix.
- The *clock* is the number of steps that an optimizer has taken.

The start of a job:

- ``options``: reads the command's options. ``streaming`` chooses a stand-in for streaming.
- ``patches``: installs the patches of all libraries.
- ``switch``: installs them without the command, for our Hugging Face and Lightning classes.
- ``job``: the state that the patches share, and the check that all ranks have the same options.

The patches of each library:

- ``ddp/``, ``fsdp/``, ``deepspeed/``, ``horovod`` and ``horovod_elastic``: take over the averaging
  of gradients.
- ``frameworks/``: follows the loops and checkpoints of Trainer, Accelerate and Lightning.
- ``distributed_checkpoint``: adapts ``torch.distributed.checkpoint`` to local steps.

Local steps:

- ``hidden_optimizer``: redirects the script's calls of ``step()``.
- ``local_steps/``: the supervisor and the common model.
- ``last_step``: averages the workers when training ends. ``kept_workers`` saves them first.
- ``watchdog/``: reports ranks that wait for each other at different lines of the script.

Helpers:

- ``notices``: the lines that tell the user what the prefix does.
- ``losses`` and ``script_calls``: observe the script's losses and collective calls.
- ``models``: finds the module to which some parameters belong.
- ``parameter_keys``: dictionaries with weak references to parameters.
"""
