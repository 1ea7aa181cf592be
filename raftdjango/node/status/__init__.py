"""What a node tells operators: readiness, the members' reports, health, activity and audit trail."""
