apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
cgroupDriver: cgroupfs
# For `kubectl exec` and `kubectl logs`. Only the test is in the nodes' network.
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
# The machine belongs to others, too.
enforceNodeAllocatable: []
evictionHard: {memory.available: 1Mi, nodefs.available: 1%, imagefs.available: 1%}
failSwapOn: false
# There is no way to get them again.
imageGCHighThresholdPercent: 100
imageGCLowThresholdPercent: 99
resolvConf: ""
# How soon it notices a larger volume.
syncFrequency: 1s
