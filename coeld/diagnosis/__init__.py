"""Finds what is wrong with a device or a swarm, and what helps.

problems.py       problems of a model that show in gossip; the node puts them into `/status`
verdict.py        the swarm's one headline and remedy, from `/status`
checks.py         all findings about one device, from `/status`
advice.py         remedies for an unreachable device
host_checks.py    what `coeld doctor` checks on the host itself
host_tuning.py    host settings that cost speed
system_facts.py   the board and operating system, for reports
"""
