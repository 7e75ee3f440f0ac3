"""Warm starts: jobs, trainers and engines begin as forks of a server that has imported their
libraries. `subprocess.Popen` requests the forks, so neither the package nor a test knows of them.

programs.py   which commands start warm
libraries.py  what a server imports, and whether that suits a program
client.py     keeps the servers, and redirects `subprocess.Popen`
server.py     forks on request, and runs the program
plugin.py     which tests start warm
__main__.py   runs any script with warm starts

A fork is a true child of its caller, so signals, orphans and exit codes are real. It imports the
package anew, so the package's import-time state is its own.
"""
