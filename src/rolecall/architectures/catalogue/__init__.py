"""The demos of the packaged architectures, one module for each family. Reading them imports no architecture."""
