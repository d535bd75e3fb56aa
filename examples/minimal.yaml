# Three nodes on this machine. Create them with: morpheus apply -f minimal.yaml
name: grove
provider: local
nodes: 3
