// Command witness is vmctl reduced to `vmctl witness run` and `vmctl witness token`, for machines that run no
// guests. It builds for amd64, arm64 and 32-bit ARM.
package main
