# Controllers record tenants, branches and their placement. Without a majority, computes keep running, but none starts and
# no shard fails over.
#
# Any ready controller, for clients and tools.
apiVersion: v1
kind: Service
metadata:
  name: controller
spec:
  selector: {app: controller}
  ports:
    - {name: grpc, port: 7000}
    - {name: admin, port: 7100}
---
# One name for each controller. It must resolve before the pod is ready, because readiness needs an election.
apiVersion: v1
kind: Service
metadata:
  name: controller-0
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: controller-0}
  ports:
    - {name: grpc, port: 7000}
---
apiVersion: v1
kind: Service
metadata:
  name: controller-1
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: controller-1}
  ports:
    - {name: grpc, port: 7000}
---
apiVersion: v1
kind: Service
metadata:
  name: controller-2
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: controller-2}
  ports:
    - {name: grpc, port: 7000}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: controller
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow  # a broken pod does not block the drain of its own node
  selector:
    matchLabels: {app: controller}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: controller
  labels: {app: controller}
spec:
  serviceName: controller
  replicas: 3                             # as many as `peers` in controller.toml
  podManagementPolicy: Parallel           # at the first start, none is ready until all three run
  minReadySeconds: 10                     # in a rollout, for each to catch up
  selector:
    matchLabels: {app: controller}
  template:
    metadata:
      labels: {app: controller}
    spec:
      serviceAccountName: lakebed
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 90
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway    # to require it, see kustomization.yaml
          labelSelector:
            matchLabels: {app: controller}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: controller}
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: controller
          image: lakebed
          command: [bash, /etc/lakebed/start.sh, controller]
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: LAKEBED_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - name: LAKEBED_CONNECT       # for client commands in this container
              value: lakebed://controller-0:7000,controller-1:7000,controller-2:7000
            - {name: LAKEBED_CREDENTIALS, value: /etc/lakebed-credentials}
          envFrom:
            - secretRef: {name: object-storage, optional: true}
          ports:
            - {name: grpc, containerPort: 7000}
            - {name: admin, containerPort: 7100}
          startupProbe:                   # the admin port opens after the data directory: allow 30 minutes
            httpGet: {path: /livez, port: admin}
            periodSeconds: 2
            failureThreshold: 900
          livenessProbe:
            httpGet: {path: /livez, port: admin}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:                 # ready while it knows a leader
            httpGet: {path: /readyz, port: admin}
            initialDelaySeconds: 10       # drains, and rollouts before Kubernetes 1.34, ignore minReadySeconds
            periodSeconds: 2
            timeoutSeconds: 5
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/lakebed}
            - {name: credentials, mountPath: /etc/lakebed-credentials, readOnly: true}
            - {name: mask, mountPath: /etc/lakebed-mask, readOnly: true}
            - {name: zones, mountPath: /etc/lakebed-zones}
            - {name: data, mountPath: /var/lib/lakebed}
            - {name: tmp, mountPath: /tmp}    # `lakebed tenant create` runs initdb there
      volumes:
        - name: config
          configMap: {name: lakebed}
        - name: credentials
          secret: {secretName: controller-credentials}
        - name: mask
          secret: {secretName: mask-wrapping-key, optional: true}
        - name: zones
          configMap: {name: zones, optional: true}
        - name: tmp
          emptyDir: {}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 1Gi}
