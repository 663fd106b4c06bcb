// Command build builds the .deb and .rpm packages and prints their paths:
//
//	go run ./packaging/package/build -version 1.2.3 -out dist
package main
