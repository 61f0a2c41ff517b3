{{- if .Values.networkPolicy }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: lakebed
spec:
  podSelector: {}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {}
    - ports:
        - port: 5432
    # Prometheus.
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ quote .Values.monitoring.namespace }}}
      ports:
        - {port: 7100, endPort: 7106}
    {{- range .Values.gateway.service.healthCheckFrom }}
    - from:
        - ipBlock: {cidr: {{ quote . }}}
      ports:
        - port: 7104
    {{- end }}
{{- end }}
