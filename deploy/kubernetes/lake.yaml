# Lake workers run exports, synced tables and masked copies. They keep nothing durable, and their jobs move when one stops.
apiVersion: v1
kind: Service
metadata:
  name: lake
spec:
  clusterIP: None                         # a name for each pod
  publishNotReadyAddresses: true
  selector: {app: lake}
  ports:
    - {name: admin, port: 7106}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: lake
  labels: {app: lake}
spec:
  serviceName: lake
  replicas: 1
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: lake}
  template:
    metadata:
      labels: {app: lake}
    spec:
      # serviceAccountName: lakebed-lake  # for a cloud role; see README.md
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 30
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway    # to require it, see kustomization.yaml
          labelSelector:
            matchLabels: {app: lake}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: lake}
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: lake
          image: lakebed
          command: [bash, /etc/lakebed/start.sh, lake]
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
            - secretRef: {name: lake-storage, optional: true}
          ports:
            - {name: admin, containerPort: 7106}
          livenessProbe:
            httpGet: {path: /livez, port: admin}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: admin}
            periodSeconds: 2
            timeoutSeconds: 5
          resources:
            requests: {cpu: "1", memory: 3Gi, ephemeral-storage: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/lakebed}
            - {name: credentials, mountPath: /etc/lakebed-credentials, readOnly: true}
            - {name: zones, mountPath: /etc/lakebed-zones}
            - {name: catalogs, mountPath: /etc/lakebed-catalogs, readOnly: true}
            - {name: data, mountPath: /var/lib/lakebed}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: config
          configMap: {name: lakebed}
        - name: credentials
          secret: {secretName: lake-credentials}
        - name: zones
          configMap: {name: zones, optional: true}
        - name: tmp
          emptyDir: {}
        - name: data
          emptyDir: {}
        - name: catalogs
          secret: {secretName: lake-catalogs, optional: true}
