# Tells Grafana where compose.yaml puts dashboard.json.
apiVersion: 1
providers:
  - name: tertulia
    type: file
    options: { path: /etc/grafana/dashboards }
