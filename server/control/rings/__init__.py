"""Operations on a running cluster's rings and regions: ring changes, auto-join, repairs, convergence proofs."""
