# Provisions dashboard.json from the directory where compose.yaml mounts it.
apiVersion: 1
providers:
  - name: tertulia
    type: file
    options: { path: /etc/grafana/dashboards }
