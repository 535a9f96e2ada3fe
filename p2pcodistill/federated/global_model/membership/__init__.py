"""The operations that rank 0 performs on a `LocalMember`, the site's state in the global model. The `Coordinator` creates
one object for each module. Each only calls those that come before it in this list:

    publishing           sends the site's contribution
    first_contribution   begins a launch from what earlier ones have left
    partition_recovery   undoes updates that the site has made in a network partition
    receiving            processes the contributions that arrive
    pauses               decides when training has to wait
    contributing         takes an outer step
"""
