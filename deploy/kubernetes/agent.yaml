# Agents run the computes as their child processes, because a wake cannot wait for a pod. They keep nothing durable.
apiVersion: v1
kind: Service
metadata:
  name: agent
spec:
  clusterIP: None                         # a name for each pod
  publishNotReadyAddresses: true
  selector: {app: agent}
  ports:
    - {name: grpc, port: 7005}
    - {name: admin, port: 7105}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: agent
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow  # a broken pod does not block the drain of its own node
  selector:
    matchLabels: {app: agent}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: agent
  labels: {app: agent}
spec:
  serviceName: agent
  replicas: 2
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: agent}
  template:
    metadata:
      labels: {app: agent}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 930   # for the drain, then the computes' shutdown checkpoints and unlogged tables
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway    # to require it, see kustomization.yaml
          labelSelector:
            matchLabels: {app: agent}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: agent}
      # Root, to give each compute its own user, which cannot read the agent's key. An fsGroup would make it readable.
      securityContext:
        runAsUser: 0
        runAsGroup: 0
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: agent
          image: lakebed
          command: [bash, /etc/lakebed/start.sh, agent]
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: LAKEBED_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - name: LAKEBED_CPU_REQUEST  # the sizes of endpoints with a range stay within the requests
              valueFrom: {resourceFieldRef: {resource: requests.cpu, divisor: 1m}}
            - name: LAKEBED_MEMORY_REQUEST
              valueFrom: {resourceFieldRef: {resource: requests.memory, divisor: "1"}}
            - name: LAKEBED_DRAIN_ON_STOP  # hands its endpoints over to other agents
              value: 300s
            - name: LAKEBED_KEPT_FILES_BYTES  # with the caches, within the request for ephemeral storage
              value: 2GiB
          ports:
            - {name: grpc, containerPort: 7005}
            - {name: admin, containerPort: 7105}
          livenessProbe:
            httpGet: {path: /livez, port: admin}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: admin}
            initialDelaySeconds: 30       # for DNS caches, before the next agent hands endpoints to it
            periodSeconds: 2
            timeoutSeconds: 5
          resources:
            requests: {cpu: "1", memory: 8Gi, ephemeral-storage: 12Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [SETUID, SETGID, CHOWN, DAC_OVERRIDE, FOWNER, KILL]}
          volumeMounts:
            - {name: config, mountPath: /etc/lakebed}
            - {name: credentials, mountPath: /etc/lakebed-credentials, readOnly: true}
            - {name: zones, mountPath: /etc/lakebed-zones}
            - {name: data, mountPath: /var/lib/lakebed}
            - {name: shm, mountPath: /dev/shm}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: config
          configMap: {name: lakebed}
        - name: credentials
          secret: {secretName: agent-credentials, defaultMode: 0400}
        - name: zones
          configMap: {name: zones, optional: true}
        - name: tmp
          emptyDir: {}
        - name: data
          emptyDir: {}
          # Or, for caches that the node's disk cannot hold:
          # ephemeral: {volumeClaimTemplate: {spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Gi}}}}}
        # Kubernetes gives 64 MiB. A GiB of relations takes 1 MiB, and each file 4 KiB at least.
        - name: shm
          emptyDir: {medium: Memory, sizeLimit: 2Gi}
