#!/bin/bash
# Makes a container of tests/guests into a Kubernetes cluster of one machine.  kubelet.py runs this file inside the container.
#
#   kubelet.sh start              start Kubernetes
#   kubelet.sh push SOURCE NAME   install a release of coord, and give the kubelet an image of it
#
# The container must not change the host's control groups or kernel settings.  So pods have no limits for memory or processors.
set -euo pipefail
if [ "$(systemd-detect-virt)" != systemd-nspawn ]; then
    echo "this script would damage a real machine: run python -m tests.guests.kubelet" >&2
    exit 1
fi
umask 022
mkdir -p /srv/kubernetes
cd /srv/kubernetes
ADDRESS=$(hostname -i)
PODS=10.244.0.0/24
KUBECONFIG=/root/.kube/config

start() {
    set_up_network
    start_containerd
    start_control_plane
    start_kubelet
}

run_as_unit() {
    # A program exits if the API server does not answer yet, so systemd starts it again.
    systemd-run --quiet --unit "$1" --property Restart=always --property RestartSec=3 "$@"
}

set_up_network() {
    # /proc/sys is read-only here.  Its folder `net` belongs to the container's own network, so it may be writable.
    mkdir /run/proc
    mount -t proc proc /run/proc
    mount --bind /run/proc/sys/net /proc/sys/net
    umount /run/proc
    echo 1 >/proc/sys/net/ipv4/ip_forward
    ip route add default dev eth0 # the addresses of services need a route
    mkdir -p /etc/cni/net.d
    cat >/etc/cni/net.d/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods",
 "plugins": [{"type": "ptp", "ipam": {"type": "host-local", "subnet": "$PODS", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
}

start_containerd() {
    systemctl stop containerd
    mount -t tmpfs tmpfs /var/lib/containerd # an overlay cannot write to another overlay
    # With this flag, runc accepts that it cannot create control groups.
    printf '#!/bin/sh\nexec runc --rootless=true "$@"\n' >runc
    chmod +x runc
    cat >/etc/containerd/config.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
cni.bin_dir = "/usr/lib/cni"
containerd.runtimes.runc = { runtime_type = "io.containerd.runc.v2", options = { NoNewKeyring = true, BinaryName = "$PWD/runc" } }
END
    systemctl start containerd
    # No registry is reachable, so the guest's own Debian is the base of all images.
    tar -cf debian.tar --exclude=usr/{local,lib/{modules,cni,systemd,udev},share/{doc,locale,man},bin/{containerd*,ctr,etcd}} \
        -C / bin lib lib64 sbin usr etc/{passwd,group,nsswitch.conf,ld.so.cache,ssl}
    import_image localhost/pause:1 '{"Entrypoint": ["/bin/sh", "-c", "trap exit TERM; sleep infinity & wait"]}' debian.tar
}

import_image() { # NAME CONFIG LAYERS...
    local name=$1 config=$2 digests layers
    shift 2
    digests=$(sha256sum "$@" | sed 's/ .*/"/; s/^/"sha256:/' | paste -sd,)
    layers=$(printf '"%s"\n' "$@" | paste -sd,)
    cat >config.json <<END
{"architecture": "$(dpkg --print-architecture)", "os": "linux", "config": $config,
 "rootfs": {"type": "layers", "diff_ids": [$digests]}}
END
    echo "[{\"Config\": \"config.json\", \"RepoTags\": [\"$name\"], \"Layers\": [$layers]}]" >manifest.json
    tar -c manifest.json config.json "$@" | ctr --namespace k8s.io images import -
}

start_control_plane() {
    local token
    token=$(openssl rand -hex 16)
    echo "$token,admin,admin,system:masters" >tokens.csv
    openssl genrsa -out accounts.key 2048
    kubectl config set-cluster guest --server=https://127.0.0.1:6443 --insecure-skip-tls-verify
    kubectl config set-credentials admin --token="$token"
    kubectl config set-context guest --cluster=guest --user=admin
    kubectl config use-context guest
    run_as_unit kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir="$PWD/certs" --token-auth-file="$PWD/tokens.csv" \
        --service-account-{signing-key,key}-file="$PWD/accounts.key" --service-account-issuer=https://kubernetes.default.svc \
        --service-cluster-ip-range=10.96.0.0/24 --advertise-address="$ADDRESS" --kubelet-preferred-address-types=InternalIP
    run_as_unit kube-controller-manager --kubeconfig=$KUBECONFIG --leader-elect=false \
        --service-account-private-key-file="$PWD/accounts.key"
    run_as_unit kube-scheduler --kubeconfig=$KUBECONFIG --leader-elect=false
    # With the zeros, kube-proxy leaves the kernel's settings alone.
    run_as_unit kube-proxy --kubeconfig=$KUBECONFIG --cluster-cidr=$PODS --feature-gates=KubeletInUserNamespace=true \
        --oom-score-adj=0 --conntrack-max-per-core=0 --conntrack-tcp-timeout-{established,close-wait}=0
    # As in many clusters, the name of a replaced pod leads to its old address for up to 30 s.
    cat >Corefile <<END
.:53 {
    bind $ADDRESS
    kubernetes cluster.local {
        kubeconfig $KUBECONFIG guest
        ttl 30
    }
    cache 30
}
END
    run_as_unit coredns -conf "$PWD/Corefile"
}

start_kubelet() {
    local setting file number
    # The kubelet would write these values for the whole kernel.  It reads them from plain files instead, and finds them set.
    for setting in kernel/panic=10 kernel/panic_on_oops=1 kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000 \
        vm/overcommit_memory=1 vm/panic_on_oom=0; do
        file=$(mktemp)
        echo "${setting#*=}" >"$file"
        mount --bind "$file" "/proc/sys/${setting%=*}"
    done
    ln -sf /dev/console /dev/kmsg # the kubelet does not start without this file
    cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
clusterDNS: [$ADDRESS]
clusterDomain: cluster.local
resolvConf: ""
# The control groups, the swap space and the disk belong to the host.
featureGates: { KubeletInUserNamespace: true }
cgroupsPerQOS: false
enforceNodeAllocatable: []
oomScoreAdj: 0
failSwapOn: false
localStorageCapacityIsolation: false
evictionHard: {}
imageGCHighThresholdPercent: 100
END
    run_as_unit kubelet --kubeconfig=$KUBECONFIG --config="$PWD/kubelet.yaml" --node-ip="$ADDRESS"
    # There is no storage class, so the chart's claims need volumes that exist.  kubelet.py applies this file.
    for number in 0 1 2; do
        mkdir "volume-$number"
        cat >>volumes.yaml <<END
---
apiVersion: v1
kind: PersistentVolume
metadata: { name: volume-$number }
spec:
  capacity: { storage: 10Gi }
  accessModes: [ReadWriteOnce]
  local: { path: $PWD/volume-$number }
  nodeAffinity: { required: { nodeSelectorTerms: [{ matchExpressions: [{ key: kubernetes.io/os, operator: Exists }] }] } }
END
    done
}

push() { # imitates deploy/Dockerfile, without the drivers for databases
    local source=$1 name=$2
    /opt/coord-python*/bin/python3 -m venv --clear /opt/coord
    /opt/coord/bin/pip install --quiet "$source[console]"
    ln -sf /opt/coord/bin/coord /usr/local/bin/coord
    install -D -m 644 "$source/deploy/coord.toml" image/etc/coord/coord.toml
    install -d -o 10001 -g 10001 -m 700 image/var/lib/coord
    tar -cf coord.tar -C / opt -C "$PWD/image" etc var
    import_image "$name" '{"Entrypoint": ["coord"], "Cmd": ["server"], "User": "10001:10001",
        "Env": ["PATH=/opt/coord/bin:/usr/bin", "COORD_CONFIG=/etc/coord/coord.toml", "PYTHONUNBUFFERED=1"]}' debian.tar coord.tar
}

"$@"
