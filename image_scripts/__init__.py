"""The scripts that the Dockerfiles run while they build the images. Each is copied alone."""
