"""The jobs that rank 0 does for a `LocalMember`. The `Coordinator` makes one object for each, which only calls those above
it:

publishing     sends the site's contribution
greeting       begins a launch with what earlier ones have left
giving_way     takes back what the site has learnt apart from others
listening      takes in the contributions that arrive
pauses         says when training has to wait
contributing   takes an outer step
"""
