"""What runs in a member's actor beside its server."""
