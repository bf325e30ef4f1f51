"""The programs that the pods of the Helm chart run. core/kubernetes.py makes their decisions."""
