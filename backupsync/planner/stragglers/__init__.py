"""Straggler detection and remediation: pure functions that the local and Kubernetes backends share.

The rule Threshold compares the workers' step times in each window of metrics. The rule BreakEven compares a
worker's lost time, which the aggregator reports for each block of up to 20 iterations, with the price: the
seconds that a replacement costs. A gradient is late if it is the last one that the update needs, or is
dropped or missing.

A remediation is a restart in place or a surge, in which the new pod starts beside the slow one. A guard is a
check that blocks a remediation, and the breaker pauses all of them during a job-wide slowdown. A follow-up
tracks whether one has helped. A fault domain is what slowness is blamed on: a node, or `worker <rank>` if the
node is unknown or the only one.
"""
