replicas: 1
color: red
service: false
# On simulated nodes, the image "exit:N" ends at once with the code N.
testImage: "exit:0"
