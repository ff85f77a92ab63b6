# Scrapes three members and evaluates rules.yml. Put in your own hosts. docs/monitoring.md has the steps.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - rules.yml

scrape_configs:
  # The rule MemberDown depends on this name.
  - job_name: postgresql
    # If the REST API answers only over HTTPS:
    # scheme: https
    # tls_config: {ca_file: ca.crt}
    static_configs:
      - targets:
          - db1.example.com:8008
          - db2.example.com:8008
          - db3.example.com:8008

# Without an Alertmanager, alerts only show on Prometheus' own page.
# alerting:
#   alertmanagers:
#     - static_configs:
#         - targets: [alertmanager.example.com:9093]
