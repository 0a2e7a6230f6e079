apiVersion: v2
name: narthex
description: Long-term storage for Prometheus, as one node or a replicated ring
type: application
version: 0.6.0-dev
appVersion: 0.6.0-dev
kubeVersion: ">=1.27.0-0"
