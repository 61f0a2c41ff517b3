# Lakebed's nodes neither authenticate each other nor encrypt, so only pods of this namespace may reach them. Postgres, which
# has passwords, is open to all. Needs a network plugin that enforces policies.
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
    # Prometheus. The admin ports also accept some changes without authentication, so admit only a namespace that you trust.
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports:
        - {port: 7100, endPort: 7105}
