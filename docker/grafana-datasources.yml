# Provisions Prometheus as the Grafana data source.
apiVersion: 1
datasources:
  - name: Prometheus
    uid: prometheus
    type: prometheus
    access: proxy
    url: http://prometheus:9090
    isDefault: true
    # Must match scrape_interval in prometheus.yml.
    jsonData: { timeInterval: 5s }
