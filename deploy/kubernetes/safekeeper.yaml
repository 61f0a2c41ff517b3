# Three safekeepers hold the commits that object storage does not have yet; two of them have to be there.
apiVersion: v1
kind: Service
metadata:
  name: safekeeper
spec:
  clusterIP: None                         # a name for each pod
  publishNotReadyAddresses: true          # computes reconnect without waiting for a probe
  selector: {app: safekeeper}
  ports:
    - {name: grpc, port: 7001}
    - {name: admin, port: 7101}
---
# Numbers of safekeepers whose first volume was lost: see README.md.
apiVersion: v1
kind: ConfigMap
metadata:
  name: safekeeper-numbers
---
# Nodes are drained one after the other.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: safekeeper
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow  # a broken pod does not block the drain of its own node
  selector:
    matchLabels: {app: safekeeper}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: safekeeper
  labels: {app: safekeeper}
spec:
  serviceName: safekeeper
  replicas: 3
  podManagementPolicy: Parallel           # one that is broken keeps no other from starting
  selector:
    matchLabels: {app: safekeeper}
  template:
    metadata:
      labels: {app: safekeeper}
    spec:
      serviceAccountName: lakebed
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 90
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway    # to require it, see kustomization.yaml
          labelSelector:
            matchLabels: {app: safekeeper}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: safekeeper}
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: safekeeper
          image: lakebed
          command: [bash, /etc/lakebed/start.sh, safekeeper]
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: LAKEBED_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
          envFrom:
            - secretRef: {name: object-storage, optional: true}
          ports:
            - {name: grpc, containerPort: 7001}
            - {name: admin, containerPort: 7101}
          startupProbe:                   # the admin port opens after the data directory: allow 30 minutes
            httpGet: {path: /livez, port: admin}
            periodSeconds: 2
            failureThreshold: 900
          livenessProbe:
            httpGet: {path: /livez, port: admin}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:                 # a stopped timeline or a failing store shows only in /healthz
            httpGet: {path: /readyz, port: admin}
            initialDelaySeconds: 30       # for DNS caches; /readyz waits for the running computes
            periodSeconds: 2
            timeoutSeconds: 5
          resources:
            requests: {cpu: 250m, memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/lakebed}
            - {name: credentials, mountPath: /etc/lakebed-credentials, readOnly: true}
            - {name: numbers, mountPath: /etc/lakebed-numbers}
            - {name: zones, mountPath: /etc/lakebed-zones}
            - {name: data, mountPath: /var/lib/lakebed}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: config
          configMap: {name: lakebed}
        - name: credentials
          secret: {secretName: safekeeper-credentials}
        - name: numbers
          configMap: {name: safekeeper-numbers}
        - name: zones
          configMap: {name: zones, optional: true}
        - name: tmp
          emptyDir: {}
  # They stay when the set is deleted or made smaller.
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        # It holds acknowledged commits: the storage class, here the default one, must keep what was flushed.
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 50Gi}
