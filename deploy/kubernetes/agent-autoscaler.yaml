# An example, which kustomization.yaml does not apply. It adds agents while their mean reserved share exceeds 70 %.
# It needs an adapter, such as prometheus-adapter, that serves the agents' metric through the custom metrics API.
# Remove `replicas` from the agents' StatefulSet, or each deployment resets it.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: agent
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: StatefulSet, name: agent}
  minReplicas: 2
  maxReplicas: 10
  metrics:
    - type: Pods
      pods:
        metric: {name: lakebed_agent_reserved_ratio}
        target: {type: AverageValue, averageValue: 700m}
  behavior:
    # A stopping agent hands its endpoints over, and ends the sessions that block that.
    scaleDown:
      stabilizationWindowSeconds: 3600
      policies: [{type: Pods, value: 1, periodSeconds: 900}]
