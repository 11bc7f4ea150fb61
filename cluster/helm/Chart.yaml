apiVersion: v2
name: tertulia
description: A leaderless replicated message broker
type: application
version: 0.2.0
kubeVersion: ">=1.25.0-0"
