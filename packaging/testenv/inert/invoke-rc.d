#!/bin/sh
# Starts and stops no service.
