{{/* The pod of a role. The manifests in deploy/kubernetes give the reasons for its settings. */}}
{{- define "lakebed.pod" -}}
{{- $all := .root.Values }}
{{- $selector := dict "matchLabels" (dict "app" .role) | toJson }}
{{- $isAgent := eq .role "agent" -}}
automountServiceAccountToken: false
terminationGracePeriodSeconds: {{ add .facts.grace (.values.drainSeconds | default 0) }}
{{- if .values.volume }}
serviceAccountName: lakebed
{{- else if .values.serviceAccountAnnotations }}
serviceAccountName: lakebed-lake
{{- end }}
{{- with $all.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with pick .values "nodeSelector" "tolerations" "runtimeClassName" }}
{{ toYaml . }}
{{- end }}
topologySpreadConstraints:
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: {{ eq $all.zones.spread "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
    labelSelector: {{ $selector }}
{{- if not $all.zones.singleNode }}
affinity:
  podAntiAffinity:
    {{- if .facts.quorum }}
    requiredDuringSchedulingIgnoredDuringExecution:
      - {topologyKey: kubernetes.io/hostname, labelSelector: {{ $selector }}}
    {{- else }}
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {{ $selector }}}
    {{- end }}
{{- end }}
securityContext:
  seccompProfile: {type: RuntimeDefault}
  {{- if $isAgent }}
  runAsUser: 0
  runAsGroup: 0
  {{- else }}
  runAsNonRoot: true
  runAsUser: 999
  runAsGroup: 999
  fsGroup: 999
  fsGroupChangePolicy: OnRootMismatch
  {{- end }}
containers:
  - name: {{ .role }}
    image: {{ printf "%s:%s" $all.image.repository ($all.image.tag | default .root.Chart.AppVersion) | quote }}
    command: [bash, /etc/lakebed/start.sh, {{ .role }}]
    env:
      - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
      - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
      - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
      - {name: LAKEBED_ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
      {{- if eq .role "controller" }}
      - {name: LAKEBED_CONNECT, value: "lakebed://controller-0:7000,controller-1:7000,controller-2:7000"}
      - {name: LAKEBED_CREDENTIALS, value: /etc/lakebed-credentials}
      {{- end }}
      {{- if $isAgent }}
      - {name: LAKEBED_CPU_REQUEST, valueFrom: {resourceFieldRef: {resource: requests.cpu, divisor: 1m}}}
      {{- end }}
      {{- if or $isAgent (eq .role "pageserver") }}
      - {name: LAKEBED_MEMORY_REQUEST, valueFrom: {resourceFieldRef: {resource: requests.memory, divisor: "1"}}}
      {{- end }}
      {{- with .values.drainSeconds }}
      - {name: LAKEBED_DRAIN_ON_STOP, value: {{ int . }}s}
      {{- end }}
      {{- with .facts.notice }}
      - {name: LAKEBED_STOP_NOTICE, value: {{ . }}}
      {{- end }}
      {{- with .values.keptFiles }}
      - {name: LAKEBED_KEPT_FILES_BYTES, value: {{ toJson . }}}
      {{- end }}
      {{- range .values.env }}
      - {{ toJson . }}
      {{- end }}
    {{- if .values.volume }}
    envFrom:
      - secretRef: {name: {{ quote $all.store.secret }}, optional: true}
    startupProbe: {httpGet: {path: /livez, port: admin}, periodSeconds: 2, failureThreshold: 900}
    {{- else if eq .role "lake" }}
    envFrom:
      - secretRef: {name: lake-storage, optional: true}
    {{- end }}
    livenessProbe: {httpGet: {path: /livez, port: admin}, periodSeconds: 10, timeoutSeconds: 10, failureThreshold: 6}
    readinessProbe:
      httpGet: {path: "/readyz{{ .facts.readyQuery }}", port: admin}
      {{- with .facts.readyDelay }}
      initialDelaySeconds: {{ . }}
      {{- end }}
      periodSeconds: 2
      timeoutSeconds: 5
    ports:
      {{- with .facts.port }}
      - {name: {{ .name }}, containerPort: {{ .number }}}
      {{- end }}
      - {name: admin, containerPort: {{ .facts.admin }}}
    resources: {{ .values.resources | default dict | toJson }}
    securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities:
        drop: [ALL]
        {{- if $isAgent }}
        add: [SETUID, SETGID, CHOWN, DAC_OVERRIDE, FOWNER, KILL]
        {{- end }}
    volumeMounts:
      - {name: config, mountPath: /etc/lakebed}
      - {name: credentials, mountPath: /etc/lakebed-credentials, readOnly: true}
      - {name: zones, mountPath: /etc/lakebed-zones}
      - {name: tmp, mountPath: /tmp}
      {{- if .values.filesSecret }}
      - {name: files, mountPath: /etc/lakebed-files, readOnly: true}
      {{- end }}
      {{- if eq .role "gateway" }}
      - {name: tls, mountPath: /etc/lakebed-tls, readOnly: true}
      {{- else }}
      - {name: data, mountPath: /var/lib/lakebed}
      {{- end }}
      {{- if $isAgent }}
      - {name: shm, mountPath: /dev/shm}
      {{- else if eq .role "controller" }}
      - {name: mask, mountPath: /etc/lakebed-mask, readOnly: true}
      {{- else if eq .role "safekeeper" }}
      - {name: numbers, mountPath: /etc/lakebed-numbers}
      {{- else if eq .role "lake" }}
      - {name: catalogs, mountPath: /etc/lakebed-catalogs, readOnly: true}
      {{- end }}
volumes:
  - {name: config, configMap: {name: lakebed}}
  - {name: credentials, secret: {secretName: {{ .role }}-credentials{{ if $isAgent }}, defaultMode: 0400{{ end }}}}
  - {name: zones, configMap: {name: zones, optional: true}}
  - {name: tmp, emptyDir: {}}
  {{- with .values.filesSecret }}
  - {name: files, secret: {secretName: {{ quote . }}, defaultMode: 0400}}
  {{- end }}
  {{- if $isAgent }}
  {{- with .values.cacheVolume }}
  {{- /* A StatefulSet's own claim would tie the pod to a zone, and no upgrade could add or resize it. */}}
  - name: data
    ephemeral:
      volumeClaimTemplate:
        spec:
          accessModes: [ReadWriteOnce]
          {{- with .storageClass }}
          storageClassName: {{ quote . }}
          {{- end }}
          resources:
            requests: {storage: {{ .size }}}
  {{- else }}
  - {name: data, emptyDir: {}}
  {{- end }}
  - {name: shm, emptyDir: {medium: Memory, sizeLimit: {{ .values.sharedMemory }}}}
  {{- else if eq .role "controller" }}
  - {name: mask, secret: {secretName: mask-wrapping-key, optional: true}}
  {{- else if eq .role "safekeeper" }}
  - {name: numbers, configMap: {name: safekeeper-numbers}}
  {{- else if eq .role "gateway" }}
  - {name: tls, secret: {secretName: gateway-tls, optional: true}}
  {{- else if eq .role "lake" }}
  - {name: data, emptyDir: {}}
  - {name: catalogs, secret: {secretName: lake-catalogs, optional: true}}
  {{- end }}
{{- end }}
