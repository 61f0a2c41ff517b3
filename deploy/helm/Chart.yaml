apiVersion: v2
name: lakebed
description: A storage tier for unmodified Postgres, with branches and point-in-time restore
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.27.0-0"
