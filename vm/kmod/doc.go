// Package kmod loads kernel modules for an agent whose service lacks CAP_SYS_MODULE.
package kmod
