# defaults.yaml has all values with their defaults, and docs/operating/kubernetes.md explains them.
#
# They are not in this file, because the templates could then not tell a value that you have left
# out from one that you have set to its default. An upgrade keeps the values that you leave out.
