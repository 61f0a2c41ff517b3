apiVersion: v1
kind: Service
metadata:
  name: postgres
  {{- with .Values.gateway.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  {{- if ne .Values.gateway.service.type "ClusterIP" }}
  type: {{ .Values.gateway.service.type }}
  externalTrafficPolicy: {{ .Values.gateway.service.externalTrafficPolicy | default "Local" }}
  {{- end }}
  selector: {app: gateway}
  ports:
    - {name: postgres, port: 5432}
{{- range $role, $facts := include "lakebed.roles" . | fromYaml }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $role }}
spec:
  {{- if ne $role "controller" }}
  clusterIP: None
  publishNotReadyAddresses: true
  {{- end }}
  selector: {app: {{ $role }}}
  ports:
    {{- with $facts.port }}
    - {name: {{ .name }}, port: {{ .number }}}
    {{- end }}
    - {name: admin, port: {{ $facts.admin }}}
{{- end }}
{{- range until 3 }}
---
# It must resolve before the pod is ready, because readiness needs an election.
apiVersion: v1
kind: Service
metadata:
  name: controller-{{ . }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: controller-{{ . }}}
  ports:
    - {name: grpc, port: 7000}
{{- end }}
