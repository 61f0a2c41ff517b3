{{/* What is fixed about each role. `stage` is its place in an upgrade; `quorum` roles hold state that no other node can rebuild. */}}
{{- define "lakebed.roles" -}}
controller: {stage: 0, port: {name: grpc, number: 7000}, admin: 7100, grace: 90, quorum: true, readyDelay: 10, minReadySeconds: 10}
safekeeper: {stage: 1, port: {name: grpc, number: 7001}, admin: 7101, grace: 90, quorum: true, readyDelay: 30}
pageserver: {stage: 2, port: {name: grpc, number: 7002}, admin: 7102, grace: 90}
agent: {stage: 4, port: {name: grpc, number: 7005}, admin: 7105, grace: 630, readyDelay: 30}
{{- /* A cloud load balancer takes minutes to add or remove a pod. While it adds one and removes the next, a third must serve. */}}
{{- $isInternal := eq .Values.gateway.service.type "ClusterIP" }}
gateway:
  stage: 3
  port: {name: postgres, number: 5432}
  admin: 7104
  grace: 30
  replicas: {{ ternary 2 3 $isInternal }}
  readyQuery: "?serving"
  notice: {{ dig "noticeSeconds" (ternary 10 150 $isInternal) .Values.gateway | int }}s
  minReadySeconds: {{ dig "minReadySeconds" (ternary 10 120 $isInternal) .Values.gateway | int }}
{{- if gt (mul 2 (int .Values.gateway.noticeSeconds)) (int .Values.gateway.drainSeconds) }}
{{- fail "gateway.noticeSeconds must be at most half of gateway.drainSeconds" }}
{{- end }}
{{- if .Values.lake.replicas }}
lake: {stage: 4, admin: 7106, grace: 30}
{{- end }}
{{- end }}
