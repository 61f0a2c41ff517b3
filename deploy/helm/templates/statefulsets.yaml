{{- $roles := include "lakebed.roles" . | fromYaml }}
{{- $lastStage := dig .Values.rollOut "stage" 4 $roles | int }}
{{- range $role, $facts := $roles }}
{{- $values := get $.Values $role }}
{{- $replicas := $values.replicas | default $facts.replicas | default 3 | int }}
{{- if ne $role "lake" }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $role }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app: {{ $role }}}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $role }}
  labels: {app: {{ $role }}}
spec:
  serviceName: {{ $role }}
  replicas: {{ $replicas }}
  podManagementPolicy: Parallel
  {{- with $facts.minReadySeconds }}
  minReadySeconds: {{ . }}
  {{- end }}
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {partition: {{ gt (int $facts.stage) $lastStage | ternary $replicas 0 }}}
  selector:
    matchLabels: {app: {{ $role }}}
  template:
    metadata:
      {{- $labels := $values.podLabels | default dict }}
      {{- if hasKey $labels "app" }}{{ fail (print $role ".podLabels cannot set app, by which the chart selects pods") }}{{ end }}
      labels: {{ merge (dict "app" $role) $labels | toJson }}
      annotations:
        checksum/config: {{ print (include "lakebed.config" (list $ $role)) ($.Files.Get "files/start.sh") | sha256sum | quote }}
    spec:
      {{- include "lakebed.pod" (dict "root" $ "role" $role "facts" $facts "values" $values) | nindent 6 }}
  {{- with $values.volume }}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: {{ if $facts.quorum }}Retain{{ else }}Delete{{ end }}, whenScaled: Retain}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .size }}}
  {{- end }}
{{- end }}
