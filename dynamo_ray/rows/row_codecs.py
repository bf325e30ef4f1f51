from dynamo_ray.codecs import codec


def row_encoder(c, key=()):
    return codec(c).encode
