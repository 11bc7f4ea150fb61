apiVersion: v2
name: tertulia
description: A leaderless replicated message broker
type: application
version: 0.3.0
kubeVersion: ">=1.25.0-0"
