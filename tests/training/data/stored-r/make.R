# Wrote the files beside it, with R 4.2. All values are made up.
n <- 30
d <- data.frame(age = 40 + (1:n * 7) %% 31, region = factor(rep(1:3, 10), levels = 3:1), died = rep(0:1, 15))

odd <- d
odd$seen <- as.POSIXct(c(Inf, rep(1e9, n - 1)), origin = "1970-01-01", tz = "UTC")
odd$calendar <- as.POSIXlt(odd$seen)
odd$pair <- cbind(odd$age, odd$died)
odd$bytes <- as.raw(1:n)
odd$code <- as.character(c(NA, 2:n))
odd$bp <- data.frame(high = 101:130, low = 61:90)
saveRDS(odd, "odd-columns.rds")

bmi <- compiler::cmpfun(function(kg, m) kg / m^2)
model <- glm(died ~ age, binomial, d)
loop <- new.env()
loop$self <- loop
key <- as.raw(1:3)
of_base <- nlevels
nested <- compiler::cmpfun(eval(bquote(function(x) .(function(y) y + 1)(x))))  # as in reference classes
save(bmi, model, loop, key, of_base, nested, d, file = "workspace.RData", compress = "xz")
