# Postgres on the branch main of tenant acme in a pod of its own, instead of on an agent. See README.md.
apiVersion: v1
kind: Service
metadata:
  name: acme-main
spec:
  selector: {compute: acme-main}
  ports:
    - {name: postgres, port: 5432}
---
# A Job, since a Deployment or a StatefulSet starts again whatever has ended. When a second compute takes the branch, the
# first one is fenced: it ends, and must not be started again, or it would fence its successor, and so on for ever.
apiVersion: batch/v1
kind: Job
metadata:
  name: acme-main
spec:
  suspend: false                          # true stops it in order
  # A compute that is told to stop, because its node is drained, say, ends with 0. That completes one of a million, and the
  # next starts at once, on another node.
  completions: 1000000
  parallelism: 1
  podReplacementPolicy: Failed            # the next one starts when this one has stopped
  podFailurePolicy:
    rules:
      # After an eviction or preemption the compute starts again, whatever its exit code.
      - action: Ignore
        onPodConditions:
          - {type: DisruptionTarget, status: "True"}
      # It ended by itself: it was fenced, or somebody has to look. The Job fails, and nothing starts until it is made anew.
      # The other codes are not its own: it could not be started, it was killed, its node went down.
      - action: FailJob
        onExitCodes: {operator: NotIn, values: [128, 137, 255]}
  # After those it starts again, in 10 seconds, and twice as many each time until one has ended in order.
  backoffLimit: 1000000
  template:
    metadata:
      labels: {compute: acme-main}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 600   # for the shutdown checkpoint and for saving unlogged tables
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: compute
          image: registry.example/lakebed:1
          # Ends with 75 when controller, safekeepers or pageservers do not answer yet, or no longer, and is started again here: the
          # Job would wait longer each time. The shell passes on the order to stop.
          command: [bash, -c]
          args:
            - |
              ulimit -Sn hard             # some container runtimes begin with 1024 open files
              stopping= compute=
              trap 'stopping=1; kill $compute' TERM
              until [ $stopping ]; do
                lakebed compute --connect lakebed://controller-0:7000,controller-1:7000,controller-2:7000/acme/main \
                  --pg-bin /usr/lib/postgresql/15/bin \
                  --dir /compute/run --pg-listen 0.0.0.0 --admin-listen 0.0.0.0:7103 --local-cache 2GiB \
                  --credentials /etc/lakebed-credentials --if-unused --set shared_buffers=512MB &
                compute=$!
                wait $compute; code=$?
                if [ $stopping ]; then wait $compute; exit; fi
                if [ $code != 75 ]; then exit $code; fi
                sleep 1
              done
          env:
            - {name: PGHOST, value: /compute/run}    # for psql in this container
            - {name: PGUSER, value: postgres}
          ports:
            - {name: postgres, containerPort: 5432}
            - {name: admin, containerPort: 7103}
          # No liveness probe: the admin port is closed for as long as the compute waits for the storage tier.
          readinessProbe:
            httpGet: {path: /readyz, port: admin}
            periodSeconds: 2
          resources:
            requests: {cpu: 500m, memory: 2Gi, ephemeral-storage: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: compute, mountPath: /compute}
            - {name: credentials, mountPath: /etc/lakebed-credentials, readOnly: true}
            - {name: shm, mountPath: /dev/shm}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: credentials               # ca.crt and token
          secret: {secretName: acme-main-credentials}
        - name: compute
          emptyDir: {}                    # nothing in it outlives the pod
        # Kubernetes gives 64 MiB. A GiB of relations takes 1 MiB, and each file 4 KiB at least.
        - name: shm
          emptyDir: {medium: Memory, sizeLimit: 1Gi}
        - name: tmp
          emptyDir: {}
