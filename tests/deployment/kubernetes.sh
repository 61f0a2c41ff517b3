# shellcheck shell=bash
# The container image, and a Kubernetes cluster on hosts of machines.sh. The host `node` runs the control plane and DNS.

buildah() {
    command buildah --root "${cache:?}/images" --runroot "$cache/images-run" --storage-driver overlay "$@"
}

# Usage: make_images old|new... Layers are cached between runs.
make_images() {
    local container release
    # The base image is local, so that no registry is needed. It also serves as the pods' pause container.
    if ! buildah images localhost/base >/dev/null 2>&1; then
        container=$(buildah from scratch)
        buildah add "$container" "$cache/minimal" /
        buildah config --env PATH=/usr/local/bin:/usr/sbin:/usr/bin --entrypoint '["sleep", "infinity"]' "$container"
        buildah commit --rm "$container" localhost/base
    fi
    mkdir "${work:?}/images"
    buildah push localhost/base "docker-archive:$work/images/pause.tar:registry.example/pause:1"
    for release; do
        buildah build --quiet --layers --isolation chroot --pull-never --build-arg BASE=localhost/base \
            -f "${repository:?}/deploy/Containerfile" -t "localhost/$release" "$work/$release"
        buildah push "localhost/$release" "docker-archive:$work/images/$release.tar:registry.example/lakebed:$release"
    done
}

boot_node() {
    boot "$1" --capability=CAP_NET_ADMIN --system-call-filter='add_key keyctl bpf' --bind-ro="$cache/tools:/opt/tools" \
        --bind-ro="$work/images:/images" --bind-ro="$repository/tests/deployment/node.sh:/node.sh"
    route_to_pods "$1"
}

# Usage: route_to_pods [HOST]. By default, from the test itself. The pods of the host 10.77.0.N are in 10.78.N.0/24.
route_to_pods() {
    awk -F '[. ]' -v self="${1:-}" '$1 == 10 && $5 != self { print "route add 10.78." $4 ".0/24 via 10.77.0." $4 }' "$work/hosts" |
        ip ${1:+-n "$1"} -batch -
}

# Usage: start_control_plane NAMESPACE. The test then resolves names like a pod of that namespace.
start_control_plane() {
    create node
    boot_node node
    on node /node.sh control
    route_to_pods
    printf 'nameserver 10.77.0.20\nsearch %s.svc.cluster.local svc.cluster.local cluster.local\n' "$1" >"$work/resolv.conf"
    mount --bind "$work/resolv.conf" /etc/resolv.conf
    kubectl apply -f - <<END
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
END
}

# Usage: add_volumes HOST. A released volume keeps its files, and is not reused.
add_volumes() {
    local number
    for number in {1..20}; do
        mkdir -p "$work/$1/disk/volumes/$number"
        cat <<END
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: $1-$number}
spec:
  storageClassName: local
  capacity: {storage: 100Gi}
  accessModes: [ReadWriteOnce]
  local: {path: /var/lib/lakebed/volumes/$number}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [$1]}]}]}}
END
    done | kubectl apply -f - >/dev/null
}

gateways() {
    echo "host=postgres.$NS.svc port=5432"
}

# Usage: expect_image TAG ROLE...
expect_image() {
    local role
    for role in "${@:2}"; do
        [ "$(kubectl get pods -l "app=$role" --no-headers -o 'custom-columns=:spec.containers[0].image' | sort -u)" = "registry.example/lakebed:$1" ] ||
            fail "not every $role runs the image $1"
    done
}
