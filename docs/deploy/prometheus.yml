# Scrapes the cluster of docs/guides/deployment.md. Put ca.pem, and the password of a user with `+info`,
# beside this file.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: everwrite
    scheme: https
    tls_config: {ca_file: ca.pem}
    basic_auth: {username: prometheus, password_file: prometheus-password}
    static_configs:
      - targets: [us-east-0.db.example:7380, us-east-1.db.example:7380, us-east-2.db.example:7380]
      - targets: [eu-west-0.db.example:7380, eu-west-1.db.example:7380, eu-west-2.db.example:7380]
      - targets: [apac-0.db.example:7380, apac-1.db.example:7380, apac-2.db.example:7380]
