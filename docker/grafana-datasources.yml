# Tells Grafana where Prometheus is.
apiVersion: 1
datasources:
  - name: Prometheus
    uid: prometheus
    type: prometheus
    access: proxy
    url: http://prometheus:9090
    isDefault: true
    # The scrape_interval of prometheus.yml.
    jsonData: { timeInterval: 5s }
