#!/bin/bash
# The first process of a Kubernetes host, in namespaces of its own: host.sh NAME ADDRESS ZONE
# It runs in the host's folder, where platform.py has put the configuration.
set -euo pipefail
hostname "$1"

mount -t tmpfs tmpfs /run
mount -t sysfs -o ro sysfs /sys
mount -t tmpfs tmpfs /sys/fs/cgroup
for controller in $CONTROLLERS; do
    options=$controller
    [ "$controller" != systemd ] || options=none,name=systemd
    mkdir "/sys/fs/cgroup/$controller"
    mount -t cgroup -o "$options" cgroup "/sys/fs/cgroup/$controller"
done
for folder in var/lib var/log; do
    mkdir -p $folder
    mount --bind $folder /$folder
done

# Only the network's settings belong to this host. The kubelet insists on some others, which are
# those of the whole computer, so it is shown files that already have its values.
mount --bind /proc/sys /proc/sys
mount --bind /proc/sys/net /proc/sys/net
mount -o remount,bind,ro /proc/sys
while read -r setting value; do
    echo "$value" >"/run/${setting##*/}"
    mount --bind "/run/${setting##*/}" "/proc/sys/$setting"
done <<END
vm/overcommit_memory 1
vm/panic_on_oom 0
kernel/panic 10
kernel/panic_on_oops 1
kernel/keys/root_maxkeys 1000000
kernel/keys/root_maxbytes 25000000
END
mount --make-rshared /

containerd --config containerd.toml >>containerd.log 2>&1 &
timeout 120 sh -c 'until ctr version >/dev/null 2>&1; do sleep 0.5; done'
kube-proxy --kubeconfig ../kubeconfig --cluster-cidr 10.98.0.0/16 --oom-score-adj 0 \
    --conntrack-max-per-core 0 --conntrack-tcp-timeout-established 0 \
    --conntrack-tcp-timeout-close-wait 0 >>proxy.log 2>&1 &
kubelet --config kubelet.yaml --kubeconfig ../kubeconfig --node-ip "$2" \
    --node-labels "topology.kubernetes.io/zone=$3" >>kubelet.log 2>&1 &
wait
