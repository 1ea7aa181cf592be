"""Status information for operators: readiness, member reports, health, activity, audit trail."""
