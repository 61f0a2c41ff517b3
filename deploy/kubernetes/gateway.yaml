# Gateways route Postgres clients to computes. Clients use the Service `postgres`; the other one gives each pod a name, under
# which cancel requests are forwarded to it.
apiVersion: v1
kind: Service
metadata:
  name: postgres
spec:
  selector: {app: gateway}
  ports:
    - {name: postgres, port: 5432}
---
apiVersion: v1
kind: Service
metadata:
  name: gateway
spec:
  clusterIP: None                         # a name for each pod
  publishNotReadyAddresses: true
  selector: {app: gateway}
  ports:
    - {name: postgres, port: 5432}
    - {name: admin, port: 7104}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: gateway
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow  # a broken pod does not block the drain of its own node
  selector:
    matchLabels: {app: gateway}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: gateway
  labels: {app: gateway}
spec:
  serviceName: gateway
  replicas: 2
  podManagementPolicy: Parallel
  minReadySeconds: 10                     # for clients to be routed to it, before the next gateway stops
  selector:
    matchLabels: {app: gateway}
  template:
    metadata:
      labels: {app: gateway}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 330
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway    # to require it, see kustomization.yaml
          labelSelector:
            matchLabels: {app: gateway}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: gateway}
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: gateway
          image: lakebed
          command: [bash, /etc/lakebed/start.sh, gateway]
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: LAKEBED_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - name: LAKEBED_DRAIN_ON_STOP  # closes its sessions between transactions
              value: 300s
            - name: LAKEBED_STOP_NOTICE   # accepts logins for this long first; a load balancer needs more: see README.md
              value: 10s
          ports:
            - {name: postgres, containerPort: 5432}
            - {name: admin, containerPort: 7104}
          livenessProbe:
            httpGet: {path: /livez, port: admin}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:                 # passes during the notice, or kube-proxy would drop what a load balancer still sends
            httpGet: {path: "/readyz?serving", port: admin}
            periodSeconds: 2
            timeoutSeconds: 5
          resources:
            requests: {cpu: 500m, memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/lakebed}
            - {name: credentials, mountPath: /etc/lakebed-credentials, readOnly: true}
            - {name: zones, mountPath: /etc/lakebed-zones}
            - {name: tls, mountPath: /etc/lakebed-tls, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: config
          configMap: {name: lakebed}
        - name: credentials
          secret: {secretName: gateway-credentials}
        - name: zones
          configMap: {name: zones, optional: true}
        - name: tmp
          emptyDir: {}
        - name: tls
          secret: {secretName: gateway-tls, optional: true}
