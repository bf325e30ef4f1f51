"""What the rest of dynamo_ray must know about the add-ons that keep data in exact keys."""
