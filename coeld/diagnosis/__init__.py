"""Finds what is wrong with a device or a swarm, and what helps.

problems.py       problems of a model that show in gossip; the node puts them into `/status`
devices.py        each device's name and state, for every display
verdict.py        the swarm's one headline and remedy, from `/status`; it ranks the causes in:
  absence.py        members that are away, and bad links
  brokers.py        members that a broker keeps apart
  device_faults.py  engines that hang, die or miscompute
  lost_models.py    models that have left with a device
  releases.py       members on other releases
  storage.py        disks and damaged files
checks.py         all findings about one device, from `/status`
advice.py         remedies for an unreachable device
host_checks.py    what `coeld doctor` checks on the host itself
host_tuning.py    host settings that cost speed
system_facts.py   the board and operating system, for reports

Advice must do no harm when it is pasted. It never skips a confirmation, and tells the owner to
change a setting only with a sign that it is set. tests/unit/diagnosis/test_advice.py checks this.
"""
