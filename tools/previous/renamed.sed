# Private names that the tests of earlier releases use, and today's names for them.
# With these, such a test still checks the behaviour, and so do the others that share its job.
s/^(from consensus_opt.integrations.autopatch import _switch)$/\1, _switch_job/
s/\b_switch\.(process_groups|time)\b/_switch_job.\1/
s/\)\._replica_size\(/).replica_size(/
s/\)\._call_roll\(/).agree_on_replica_size(/
s/^(\s*from consensus_opt)\.transports\.quantized import _/\1.quantized import _/
s/\.workers\._rounds\b/.workers._keeper/
s/\bstate\._steps\.exchange\b/state._exchange/
s/(layout import Gradient), _runs$/\1, _partitions/
s/list\(_runs\(bucket, rank, ranks, owner, owners\)\)/[each.runs(rank)[owner] for each in _partitions(bucket, ranks, owners)]/

# This refusal is gone, as the changelog says: a checkpointed layer may begin to repeat under ZeRO.
# The check is left out here, because its failure would end a job that fifty tests share.
/pytest\.raises\(RuntimeError, match=r"second gradient/,+1d

# The files of the prefix have a folder of their own, and so have DeepSpeed's checkpoints.
s/^(\s*from consensus_opt)\.integrations\.autopatch import _switch\b/\1._prefix import patches as _switch/
s/(import patches as _switch), _switch_(job|notices)$/\1, \2 as _switch_\2/
s/\.integrations\.autopatch\._switch_step\b/._prefix.hidden_optimizer/
s/\.integrations\.autopatch\._switch_(options|deepspeed_memory)\b/._prefix.\1/
s/(\.integrations\.deepspeed) import _layout as layout$/\1._checkpoints import layout/
s/(\.integrations\.deepspeed)\._(identical_files|legacy_links)\b/\1._checkpoints.\2/

# The gradient route has replaced the registrations of hooks.
s/^(from consensus_opt.backends.gradients) import averager$/\1 import _hooks as averager/
s/(deepspeed\._gradients import _PARTITIONS,) ShardAverager$/\1 ZeROAverager as ShardAverager/
s/^(\s*)assert plain not in quantized\._HOOKS$/\1from consensus_opt.backends._ddp_hook import find_hook; assert find_hook(plain) is None/
s/^(\s*)quantized\.hook_ddp\(exchange, ddp := DDP\(model\)\)$/\1from consensus_opt.backends._ddp_hook import hook_of; (buckets := quantized.BucketHook()).serve(ddp := DDP(model), exchange); hook_of(ddp).across_workers(map(id, model.parameters()), buckets.average, exchange.ranks)/

# A node has no view while the store is late with its answer, as it can be on busy cores.
s/while len\(job\.membership\.view\.asking\(/while not (view := job.membership.view) or len(view.asking(/
s/while not membership\.view\.asking\(/while not (view := membership.view) or not view.asking(/
