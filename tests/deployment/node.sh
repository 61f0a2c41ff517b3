#!/usr/bin/env bash
# Starts a part of Kubernetes on a test host. There are no control groups for pods and no kube-proxy: DNS answers with pod addresses.
# Usage: node.sh control          the control plane and DNS, on the host `node`
#        node.sh worker [CPUS]    a kubelet, after each boot; needs the control plane's kubeconfig and certs/
set -euo pipefail
[ "$(systemd-detect-virt --container)" = systemd-nspawn ] || { echo "error: this is for a test host" >&2 && exit 2; }
data=/var/lib/lakebed
export KUBECONFIG=$data/kubeconfig
cd $data

serve() {
    systemd-run --quiet --same-dir --unit "$(basename "$1")" -E PATH -p Restart=always -p RestartSec=3 -p Delegate=yes "$@"
}

# Keeps the hosts file of dnsmasq current. When the watch expires, systemd restarts this.
dns() {
    local -A slices
    local event slice records
    # shellcheck disable=SC2016 # these are variables of the template.
    local template='{{.type}} {{with .object}}{{.metadata.uid}} {{$service := index .metadata.labels "kubernetes.io/service-name"}}
        {{- $name := printf "%s.%s.svc.cluster.local" $service .metadata.namespace}}
        {{- range .endpoints}}{{if .conditions.ready}}{{index .addresses 0}} {{$name}}{{with .hostname}} {{.}}.{{$name}}{{end}};{{end}}{{end}}
        {{- end}}{{"\n"}}'
    kubectl get endpointslices -A --watch --output-watch-events -o go-template="$template" | while read -r event slice records; do
        [ "$event" != DELETED ] || records=
        slices[$slice]=$records
        # Wait for the end of a burst, because a part of the initial list would lack names.
        if read -rt 0 || { sleep 0.2 && read -rt 0; }; then continue; fi
        printf %s "${slices[@]}" | tr ';' '\n' >names.new
        mv names.new names
        systemctl kill -s HUP dnsmasq
    done
}

control() {
    cat >kubeconfig <<END
clusters: [{name: test, cluster: {server: "https://10.77.0.20:6443", certificate-authority: certs/apiserver.crt}}]
users: [{name: test, user: {token: dummy}}]
contexts: [{name: test, context: {cluster: test, user: test}}]
current-context: test
END
    echo 'dummy,test,test,system:masters' >tokens.csv
    openssl genrsa -out accounts.key 2048
    serve etcd --data-dir=etcd --unsafe-no-fsync
    serve kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir=certs --advertise-address=10.77.0.20 --token-auth-file=tokens.csv \
        --authorization-mode=RBAC --service-account-{,signing-}key-file=accounts.key --service-account-issuer=https://node \
        --service-cluster-ip-range=10.79.0.0/24 --kubelet-preferred-address-types=InternalIP
    timeout 300 sh -c 'until kubectl get namespace default >/dev/null 2>&1; do sleep 2; done' || kubectl get namespace default
    serve kube-controller-manager --kubeconfig=$KUBECONFIG --leader-elect=false --service-account-private-key-file=accounts.key
    serve kube-scheduler --kubeconfig=$KUBECONFIG --leader-elect=false
    serve dnsmasq --keep-in-foreground --no-resolv --no-hosts --addn-hosts=$data/names --local=/#/
    serve "$0" dns
}

# The kubelet takes the node's capacity from these files. Pods mount their own sysfs, and see the real processors.
imitate_cpus() {
    local cpus=/sys/devices/system/cpu cpu
    mount -t tmpfs tmpfs /sys/devices/system
    for ((cpu = 0; cpu < $1; cpu++)); do
        mkdir -p "$cpus/cpu$cpu/topology"
        echo "$cpu" >"$cpus/cpu$cpu/topology/core_id"
        echo 0 >"$cpus/cpu$cpu/topology/physical_package_id"
    done
    echo "0-$(($1 - 1))" | tee $cpus/{possible,present} >$cpus/online
}

worker() {
    local address setting image
    address=$(sed -n "s/ $HOSTNAME\$//p" /etc/hosts)
    [ $# = 0 ] || imitate_cpus "$1"
    # The kubelet insists on the kernel's log and three settings of the whole machine. It gets stand-ins.
    ln -sf /dev/console /dev/kmsg
    for setting in vm/overcommit_memory=1 kernel/panic=10 kernel/panic_on_oops=1; do
        echo "${setting#*=}" >"/run/${setting#*/}"
        mount --bind "/run/${setting#*/}" "/proc/sys/${setting%=*}"
    done
    # The network's settings belong to this host's namespace, and the bridge plugin writes them.
    mount --mkdir -t proc proc /run/proc
    mount --bind /run/proc/sys/net /proc/sys/net
    umount /run/proc

    cat >/etc/containerd/config.toml <<END
version = 2
root = "$data/containerd"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "registry.example/pause:1"
cni.bin_dir = "/usr/lib/cni"
disable_apparmor = true
disable_cgroup = true
restrict_oom_score_adj = true
END
    install -D /dev/stdin /etc/cni/net.d/pods.conf <<END
{"cniVersion": "0.4.0", "name": "pods", "type": "bridge", "isDefaultGateway": true, "ipam": {"type": "host-local", "subnet": "10.78.${address##*.}.0/24"}}
END
    cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
cgroupsPerQOS: false
clusterDNS: [10.77.0.20]
clusterDomain: cluster.local
enforceNodeAllocatable: []
evictionHard: {nodefs.available: 0%}
failSwapOn: false
featureGates: {KubeletInUserNamespace: true}
localStorageCapacityIsolation: false
resolvConf: ""
END
    systemctl start containerd
    if [ ! -e imported ]; then
        for image in /images/*.tar; do ctr -n k8s.io images import "$image"; done
        ctr -n k8s.io images tag registry.example/lakebed:{new,next}
        touch imported
        # Otherwise the writeback would delay the pods' first calls of fsync.
        sync -f .
    fi
    serve kubelet --kubeconfig=$KUBECONFIG --config=kubelet.yaml --root-dir=$data/kubelet --node-ip="$address"
}

"${@:?name control or worker}"
