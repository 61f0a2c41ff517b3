# Pageservers make pages of WAL. Their volumes are a cache of object storage.
apiVersion: v1
kind: Service
metadata:
  name: pageserver
spec:
  clusterIP: None                         # a name for each pod
  publishNotReadyAddresses: true          # after a start it serves each branch as soon as that one is open
  selector: {app: pageserver}
  ports:
    - {name: grpc, port: 7002}
    - {name: admin, port: 7102}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: pageserver
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow  # a broken pod does not block the drain of its own node
  selector:
    matchLabels: {app: pageserver}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: pageserver
  labels: {app: pageserver}
spec:
  serviceName: pageserver
  replicas: 2
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: pageserver}
  template:
    metadata:
      labels: {app: pageserver}
    spec:
      serviceAccountName: lakebed
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 90
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway    # to require it, see kustomization.yaml
          labelSelector:
            matchLabels: {app: pageserver}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: pageserver}
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: pageserver
          image: lakebed
          command: [bash, /etc/lakebed/start.sh, pageserver]
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: LAKEBED_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - name: LAKEBED_MEMORY_REQUEST  # determines the default memory budget
              valueFrom: {resourceFieldRef: {resource: requests.memory, divisor: "1"}}
          envFrom:
            - secretRef: {name: object-storage, optional: true}
          ports:
            - {name: grpc, containerPort: 7002}
            - {name: admin, containerPort: 7102}
          startupProbe:                   # the admin port opens after the data directory: allow 30 minutes
            httpGet: {path: /livez, port: admin}
            periodSeconds: 2
            failureThreshold: 900
          livenessProbe:
            httpGet: {path: /livez, port: admin}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:                 # ready once its store works and its timelines are loaded
            httpGet: {path: /readyz, port: admin}
            periodSeconds: 2
            timeoutSeconds: 5
          resources:
            requests: {cpu: 500m, memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/lakebed}
            - {name: credentials, mountPath: /etc/lakebed-credentials, readOnly: true}
            - {name: zones, mountPath: /etc/lakebed-zones}
            - {name: data, mountPath: /var/lib/lakebed}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: config
          configMap: {name: lakebed}
        - name: credentials
          secret: {secretName: pageserver-credentials}
        - name: zones
          configMap: {name: zones, optional: true}
        - name: tmp
          emptyDir: {}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete, whenScaled: Retain}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 100Gi}
